"""The health check. Each process caches the results, so frequent probes can't overload the database."""

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterator

from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.reads.backlog import Counts
from django_backwave.monitoring.reads.metrics import TIME_LIMIT, Bounds, Figures
from django_backwave.store.database import clock
from django_backwave.store.database.aliases import watched
from django_backwave.store.reads.queues import MOST

#: Seconds for which results are cached.
BRIEFLY = 5.0

#: Counting more than ``MANY_DEAD`` dead letters is slow, so such a count is cached for longer.
LONG = 60.0
MANY_DEAD = 1_000

#: The rules that a health check can use. The rule for dead letters has a cache of its own.
_ASKED = [
    name
    for name, rule in rules.RULES.items()
    if rule.threshold not in ("notice", "max_due") and name != "given-up"
]

type Dead = dict[JobState, Counts]


class Kept[T]:
    """Caches a function's result per database. One thread refreshes it, and the others wait briefly."""

    def __init__(self, seconds: Callable[[T | None], float], read: Callable[[str], T | None]) -> None:
        self._seconds, self._read = seconds, read
        self._locks: dict[str, threading.Lock] = {}  # per database, so a slow one doesn't block the others
        self.found: dict[str, tuple[float, T | None]] = {}

    def __call__(self, using: str) -> T | None:
        """Return the value, or None if it could not be read in time."""
        lock = self._locks.setdefault(using, threading.Lock())
        if not lock.acquire(timeout=TIME_LIMIT):
            return None
        try:
            at, value = self.found.get(using, (-math.inf, None))
            if clock.monotonic() - at >= self._seconds(value):
                value = self._read(using)
                self.found[using] = clock.monotonic(), value
            return value
        finally:
            lock.release()


def _read_facts(using: str) -> list[Concern] | None:
    metrics = Figures(using)
    found = metrics.read(lambda: list(rules.found(metrics, _ASKED)))
    return [] if metrics.absent else found


def _read_dead(using: str) -> Dead | None:
    metrics = Figures(using, Bounds(dead=MOST))
    found = metrics.read(lambda: metrics.dead)
    return (
        {state: Counts(Counter(), more=not metrics.absent) for state in GIVEN_UP} if found is None else found
    )


def _dead_kept_for(dead: Dead | None) -> float:
    is_many = any(each.more or each.by_queue.total() > MANY_DEAD for each in (dead or {}).values())
    return LONG if is_many else BRIEFLY


facts = Kept(lambda _: BRIEFLY, _read_facts)
dead_jobs = Kept(_dead_kept_for, _read_dead)


def with_kept_dead(using: str) -> Figures:
    """Return metrics that take their counts of dead letters from this process's cache."""
    metrics = Figures(using)
    metrics.dead = dead_jobs(using) or {state: Counts(Counter(), more=True) for state in GIVEN_UP}
    return metrics


def problems(thresholds: rules.Thresholds) -> list[str]:
    """Return a sentence per problem. Having no live worker is always a problem, whatever the thresholds."""
    main, *others = watched()
    thresholds = {**thresholds, "no_worker": rules.ANY}
    elsewhere = (f"{using}: {text}" for using in others for text in _problems(using, thresholds))
    return list(dict.fromkeys([*_problems(main, thresholds), *elsewhere]))


def _problems(using: str, thresholds: rules.Thresholds) -> Iterator[str]:
    found = facts(using)
    if found is None:
        yield "The database does not answer."
        return
    if "max_dead" in thresholds:
        found = [*rules.found(with_kept_dead(using), ["given-up"]), *found]
    yield from (each.problem for each in rules.beyond(found, thresholds))
