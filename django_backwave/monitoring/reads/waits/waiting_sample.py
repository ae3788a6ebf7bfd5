"""Samples the jobs that wait for other jobs, so that a crowd in one queue or priority can't hide the rest."""

from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet

from django_backwave.core.states import WAITING
from django_backwave.models import Job
from django_backwave.models.fields import timestamp_order
from django_backwave.store.database.locking import force_index
from django_backwave.store.latches import queries

#: The queues share the sample's size, but each statement reads at least this many jobs.
MIN_PAGE_SIZE = 50

#: The maximum number of statements per queue. Each priority that fills a page takes one.
MAX_PAGES_PER_QUEUE = 10


class WaitingJob(NamedTuple):
    """The columns that monitoring needs of a job that waits for other jobs."""

    id: UUID
    queue: str
    name: str
    priority: int
    key: str | None
    sequence: str | None
    due_at: datetime
    enqueued_at: datetime


class WaitingSample(NamedTuple):
    """Jobs that wait for other jobs. ``more`` means that there may be further ones."""

    jobs: list[WaitingJob]
    more: bool = False


def sample_waiting_jobs(queues: Collection[str], *, limit: int, using: str) -> WaitingSample:
    """Return the first ``limit`` jobs and, if there are more, the longest due of each queue and priority."""
    if not queues:
        return WaitingSample([])
    waiting = Job.objects.using(using).filter(queries.WAITS_FOR_OTHER_JOBS)
    found = _read_jobs(waiting.order_by("queue"), limit + 1)
    if len(found) <= limit:
        return WaitingSample(found)
    page_size = max(limit // len(queues), MIN_PAGE_SIZE)
    cut_off_queue = found.pop().queue
    complete_queues = {job.queue for job in found} - {cut_off_queue}
    with force_index("backwave_waiting", using):
        for queue in sorted(set(queues) - complete_queues):
            found += _first_jobs_per_priority(waiting.filter(queue=queue), page_size)
    return WaitingSample(list({job.id: job for job in found}.values()), more=True)


def read_waiting_jobs(job_ids: Collection[UUID], *, using: str) -> list[WaitingJob]:
    """Return those of these jobs that wait for other jobs."""
    # Filter in Python: in the query, the condition could make the planner scan all waiting jobs.
    rows = queries.jobs_by_id(job_ids, using).values_list("state", "lane", *WaitingJob._fields)
    return [WaitingJob._make(row) for state, lane, *row in rows if state == WAITING and lane is None]


def _first_jobs_per_priority(jobs: QuerySet[Job], page_size: int) -> Iterator[WaitingJob]:
    """Yield the first of one queue's jobs, and skip to the next priority after each full page."""
    # Each database needs its own ORDER BY to read its index without a sort.
    order, later = {
        "postgresql": (["lane", "-priority"], "priority__lt"),
        "mysql": (["-priority"], "priority__lt"),
    }.get(connections[jobs.db].vendor, (["priority"], "priority__gt"))
    rest = jobs = jobs.order_by(*order, timestamp_order("due_at"))
    for _ in range(MAX_PAGES_PER_QUEUE):
        page = _read_jobs(rest, page_size)
        yield from page
        if len(page) < page_size:
            return
        rest = jobs.filter(**{later: page[-1].priority})


def _read_jobs(jobs: QuerySet[Any], limit: int) -> list[WaitingJob]:
    return [WaitingJob._make(row) for row in jobs.values_list(*WaitingJob._fields)[:limit]]
