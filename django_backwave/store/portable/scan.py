"""Finds the queues with ready jobs, with one query for each step through the index."""

from collections.abc import Sequence
from datetime import datetime
from itertools import chain

from django_backwave.base.instants import to_utc
from django_backwave.models.fields import by_instant
from django_backwave.models.readable import require
from django_backwave.store.database import clock
from django_backwave.store.pending import priorities, ready_jobs, ready_queues


def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None) -> dict[str, float]:
    """Return the seconds until the earliest job of each queue is due."""
    at = clock.read(using, now)
    return {
        name: (to_utc(earliest) - at).total_seconds()
        for name in ready_queues(queues, using)
        if (earliest := _earliest(name, using)) is not None
    }


def _earliest(queue: str, using: str) -> datetime | None:
    return min(
        chain.from_iterable(_first(queue, level, using) for level in priorities(queue, using)), default=None
    )


def _first(queue: str, priority: int, using: str) -> list[datetime]:
    """Return the earliest due time of a queue and a priority, in a list that is empty if no job is left."""
    track = ready_jobs(using).filter(queue=queue, priority=priority).order_by(by_instant("due_at"))
    first = list(track.values_list("due_at", flat=True)[:1])
    require(None not in first)
    return first
