"""The health check. Each process keeps the facts for a while, so asking can't load the database."""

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

#: Seconds for which facts are kept, and a count of more than so many dead jobs, which takes long.
BRIEFLY, LONG, MANY_DEAD = 5.0, 60.0, 1_000

#: The rules that a health check may ask, except that of dead jobs.
_ASKED = [
    name
    for name, rule in rules.RULES.items()
    if rule.threshold not in ("notice", "max_due") and name != "given-up"
]

type Dead = dict[JobState, Counts]


class Kept[T]:
    """Keeps what a function has read of each database. One thread reads, and the others wait a little."""

    def __init__(self, seconds: Callable[[T | None], float], read: Callable[[str], T | None]) -> None:
        self._seconds, self._read = seconds, read
        self._locks: dict[str, threading.Lock] = {}  # a slow database must not hide the others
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
    figures = Figures(using)
    found = figures.read(lambda: list(rules.found(figures, _ASKED)))
    return [] if figures.absent else found


def _read_dead(using: str) -> Dead | None:
    figures = Figures(using, Bounds(dead=MOST))
    found = figures.read(lambda: figures.dead)
    return (
        {state: Counts(Counter(), more=not figures.absent) for state in GIVEN_UP} if found is None else found
    )


def _dead_kept_for(dead: Dead | None) -> float:
    is_many = any(each.more or each.by_queue.total() > MANY_DEAD for each in (dead or {}).values())
    return LONG if is_many else BRIEFLY


facts, dead_jobs = Kept(lambda _: BRIEFLY, _read_facts), Kept(_dead_kept_for, _read_dead)


def with_kept_dead(using: str) -> Figures:
    """Return figures whose count of dead jobs is the one that this process keeps."""
    figures = Figures(using)
    figures.dead = dead_jobs(using) or {state: Counts(Counter(), more=True) for state in GIVEN_UP}
    return figures


def problems(thresholds: rules.Thresholds) -> list[str]:
    """Return a sentence for each problem. That no worker is alive is one without any threshold."""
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
