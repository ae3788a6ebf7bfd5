"""Finds jobs that a drain leaves undone because of a problem with the worker, such as a missing runner."""

from collections.abc import Callable, Collection, Iterator
from uuid import UUID

from django.db.models import Q, QuerySet

from django_backwave.core.outcome import BUSY_CAUSE, NO_CONNECTION_CAUSE, NO_RUNNER_CAUSE, NOT_BEGUN_CAUSE
from django_backwave.core.policy import MAX_UNROUTABLE_DELAY
from django_backwave.models import Job
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.limits.lanes import queues_with_waiting_jobs
from django_backwave.store.operate.pause import read_pauses
from django_backwave.store.reads.lookups import ready_queue_priorities

#: The most pairs of queue and priority that are searched.
MAX_QUEUE_PRIORITIES = 10_000

_HANDED_BACK = Q(first_due_at__isnull=False) & (
    Q(cause__in=(NO_CONNECTION_CAUSE, BUSY_CAUSE))
    | Q(cause__startswith=NO_RUNNER_CAUSE)
    | Q(cause__startswith=NOT_BEGUN_CAUSE)
)


def find_undone_job(
    serves: Callable[[str], bool],
    *,
    names: Collection[str],
    unable: Collection[str],
    closed: Collection[str],
    using: str,
) -> tuple[UUID, str] | None:
    """Return the id and the name of one undone job, if any. Another worker may have handed it back.

    ``names``: the job names that the worker knows. ``unable``: the names for which the worker gets no runner.
    ``closed``: the queues that the worker can't serve now.
    """
    at, paused = clock.read(using, None), read_pauses(using=using)
    trouble = _HANDED_BACK | Q(name__in=unable, due_at__lte=at) | Q(queue__in=closed)
    # A hand-back makes a job due a little later. The bound on ``due_at`` excludes all other future jobs.
    wanted = Q(
        trouble, name__in=set(names) - paused.names, due_at__lte=clock.add_seconds(at, MAX_UNROUTABLE_DELAY)
    )
    for queue, jobs in _pending_job_ranges(using):
        if serves(queue) and queue not in paused.queues:
            for job_id, name in jobs.filter(wanted).values_list("pk", "name")[:1]:
                return job_id, name
    return None


def _pending_job_ranges(using: str) -> Iterator[tuple[str, QuerySet[Job]]]:
    """Yield the jobs that are ready or in a lane, one range of an index at a time."""
    for queue, priority in ready_queue_priorities(limit=MAX_QUEUE_PRIORITIES, using=using):
        yield queue, ready_jobs(using).filter(queue=queue, priority=priority)
    for queue in queues_with_waiting_jobs(using):
        yield queue, waiting_jobs(using).filter(queue=queue, lane__isnull=False)
