"""Measures the waits of *backdated* jobs, whose ``run_after`` was already in the past at their enqueue.

Such a job has waited only since its enqueue. But the indexes are sorted by due time, so it stands in front of
jobs that have waited longer. Those are searched for only if the first job is backdated.
"""

from collections.abc import Collection, Iterable, Iterator
from datetime import datetime, timedelta
from itertools import batched, chain
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet

from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.core.states import READY
from django_backwave.models import Job
from django_backwave.models.fields import timestamp_order
from django_backwave.store.database.locking import force_index

#: How many jobs are read from each end of the searched index ranges together, and at least of each range.
MAX_ROWS = 5_000
MIN_ROWS_PER_RANGE = 100

#: Between those ends, this many jobs are read at each of several ages, of which this is the lowest.
PROBE_SIZE = 20
MIN_PROBE_AGE = timedelta(minutes=1)

#: SQLite allows 500 SELECTs in a UNION.
MAX_RANGES_PER_STATEMENT = 200

#: An enqueue time that is further in the future comes from a wrong clock, and must not hide a wait.
MAX_ENQUEUE_LEAD_SECONDS = 60.0


class Wait(NamedTuple):
    """A job, and the time since which it has waited."""

    since: datetime
    job_id: UUID
    name: str


def waiting_since(due_at: datetime, enqueued_at: datetime, at: datetime) -> datetime:
    """Return when a job's wait began or will begin: at its due time, but not before its enqueue."""
    if seconds_between(at, enqueued_at) > MAX_ENQUEUE_LEAD_SECONDS:
        return to_utc(due_at)
    return max(to_utc(due_at), min(to_utc(enqueued_at), to_utc(at)))


def seconds_waited(due_at: datetime, enqueued_at: datetime, at: datetime) -> float:
    """Return how long a job has waited. The result is negative if the job is not due yet."""
    return seconds_between(waiting_since(due_at, enqueued_at, at), at)


def rows_per_range(range_count: int) -> int:
    """Return each index range's share of ``MAX_ROWS``."""
    return max(MIN_ROWS_PER_RANGE, MAX_ROWS // max(range_count, 1))


def find_queues_led_by_backdated_jobs(ranges: Iterable[tuple[str, int]], *, using: str) -> set[str]:
    """Return the queues of those (queue, priority) pairs whose first ready job is backdated."""
    connection, found = connections[using], set[str]()
    select = f"""SELECT queue FROM (
        SELECT queue, due_at, enqueued_at FROM {connection.ops.quote_name(Job._meta.db_table)}
         WHERE state = {READY} AND queue = %s AND priority = %s ORDER BY due_at LIMIT 1) head
        WHERE enqueued_at > due_at"""
    for batch in batched(ranges, MAX_RANGES_PER_STATEMENT):
        with force_index("backwave_claim", using), connection.cursor() as cursor:
            cursor.execute(" UNION ALL ".join([select] * len(batch)), list(chain.from_iterable(batch)))
            found |= {queue for (queue,) in cursor.fetchall()}
    return found


def find_longest_wait(
    jobs: QuerySet[Job], at: datetime, *, limit: int, skip_names: Collection[str] = ()
) -> Wait | None:
    """Return the longest wait among the due ``jobs``, which must be one index range sorted by due time.

    The result is exact for up to ``limit`` jobs, and otherwise a lower bound.
    """
    waits = (
        Wait(waiting_since(job.due_at, job.enqueued_at, at), job.id, job.name)
        for job in _sample_due_jobs(jobs, to_utc(at), limit, skip_names)
        if job.name not in skip_names
    )
    return min(waits, default=None)


def _sample_due_jobs(
    jobs: QuerySet[Job], at: datetime, limit: int, skip_names: Collection[str]
) -> Iterator[Any]:
    """Yield the first ``limit`` due jobs, and some of the later ones that may have waited longer.

    Those came due before the first jobs' waits began, so ``limit`` more are read backwards from that time.
    A backlog may reach back further, so a few jobs are then read at twice the age, and so on.
    """
    rows = jobs.values_list("id", "name", "due_at", "enqueued_at", named=True)
    first = list(rows.filter(due_at__lte=at).order_by(timestamp_order("due_at"))[:limit])
    yield from first
    if len(first) < limit:
        return
    starts = (waiting_since(job.due_at, job.enqueued_at, at) for job in first if job.name not in skip_names)
    before, size = min(starts, default=at), limit
    backwards = rows.order_by(timestamp_order("due_at", descending=True))
    while page := list(backwards.filter(due_at__lt=before)[:size]):
        yield from page
        next_age = max(2 * (at - to_utc(page[-1].due_at)), MIN_PROBE_AGE)
        if next_age >= at - to_utc(first[-1].due_at):
            return
        before, size = at - next_age, min(limit, PROBE_SIZE)
