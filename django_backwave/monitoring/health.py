"""The health check. Each process keeps the facts for a while, so asking can't load the database."""

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from django_backwave.client.declarations import declared_rules
from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.monitoring.attention import unserved_text
from django_backwave.reasons import reason, visible
from django_backwave.store.database import clock
from django_backwave.store.database.aliases import watched
from django_backwave.store.reads.figures import TIME_LIMIT, Figures
from django_backwave.store.reads.lane_waits import Cause, Wait
from django_backwave.store.reads.schedules import Status, Survey


class Kept[T]:
    """Keeps what a function has read of each database. One thread reads, and the others wait a little."""

    def __init__(self, seconds: float, read: Callable[[str], T | None]) -> None:
        self._seconds, self._read = seconds, read
        self._lock = threading.Lock()
        self.found: dict[str, tuple[float, T | None]] = {}

    def __call__(self, using: str) -> T | None:
        """Return the value, or None if it could not be read in time."""
        if not self._lock.acquire(timeout=TIME_LIMIT):
            return None
        try:
            at, value = self.found.get(using, (-math.inf, None))
            if clock.monotonic() - at >= self._seconds:
                value = self._read(using)
                self.found[using] = clock.monotonic(), value
            return value
        finally:
            self._lock.release()


class Facts(NamedTuple):
    """What a check judges of one database."""

    lacks_worker: bool
    ages: dict[str, float]
    unserved: list[tuple[str, str | None]]
    schedules: list[Status]
    message_age: float | None = None
    lane_waits: Sequence[Wait] = ()


def _read_facts(using: str) -> Facts | None:
    figures = Figures(using)
    found = figures.read(partial(_facts, figures))
    return Facts(False, {}, [], []) if figures.absent else found


def _facts(figures: Figures) -> Facts:
    schedules = Survey(declared_rules(), using=figures.using).most_urgent() if figures.is_main else []
    age = figures.unsent.age if figures.unsent else None
    lacks_worker = figures.is_main and not figures.workers
    return Facts(lacks_worker, figures.ages, figures.unserved, schedules, age, figures.lane_waits)


def _read_dead(using: str) -> Counter[tuple[str, JobState]] | None:
    figures = Figures(using)
    found = figures.read(figures.dead)
    return Counter() if figures.absent else found


facts, dead_jobs = Kept(5.0, _read_facts), Kept(60.0, _read_dead)


def problems(limits: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each problem. ``limits`` has max_due_age, max_dead and require_served."""
    main, *others = watched()
    elsewhere = (f"{using}: {text}" for using in others for text in _problems(using, limits))
    return [*_problems(main, limits), *elsewhere]


def _problems(using: str, limits: Mapping[str, Any]) -> Iterator[str]:
    found = facts(using)
    if found is None:
        yield "The database does not answer."
        return
    if found.lacks_worker:
        yield reason("no-worker").text
    dead = Counter() if limits["max_dead"] is None else dead_jobs(using)
    if dead is None:
        yield "There are too many dead-lettered and quarantined jobs to count."
        dead = Counter()
    for queue in sorted({*found.ages, *(queue for queue, _ in dead)}):
        yield from exceeded(
            limits, queue, age=found.ages.get(queue, 0), dead=sum(dead[queue, each] for each in GIVEN_UP)
        )
    if limits["require_served"]:
        yield from (unserved_text(*each) for each in found.unserved)
    yield from limit_problems(found.lane_waits, limits)
    yield from message_problems(found.message_age, limits)
    yield from schedule_problems(found.schedules, limits)


def exceeded(limits: Mapping[str, Any], queue: str, *, age: float, dead: int) -> Iterator[str]:
    """Yield a sentence for each threshold that a queue is beyond."""
    if limits["max_due_age"] is not None and age > limits["max_due_age"]:
        yield f"Queue {visible(queue)}: a job has been due for {age:.0f} s."
    if limits["max_dead"] is not None and dead > limits["max_dead"]:
        yield f"Queue {visible(queue)}: jobs dead-lettered or quarantined: {dead:,}."


def limit_problems(waits: Iterable[Wait], limits: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each full limit behind which a job has waited beyond the threshold."""
    for wait in waits:
        if (
            wait.cause is Cause.FULL
            and limits["max_due_age"] is not None
            and wait.age > limits["max_due_age"]
        ):
            yield wait.behind().text


def message_problems(age: float | None, limits: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence if the oldest message is beyond the threshold. Its job need not be due."""
    if age is not None and limits["max_due_age"] is not None and age > limits["max_due_age"]:
        yield f"A message has been unsent for {age:.0f} s."


def schedule_problems(schedules: list[Status], limits: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each schedule that is beyond a threshold."""
    for status in schedules:
        if limits["max_due_age"] is not None and status.late_by > limits["max_due_age"]:
            yield status.lateness().text
        if limits["require_served"] and status.is_active and not status.served:
            yield status.unserved().text
