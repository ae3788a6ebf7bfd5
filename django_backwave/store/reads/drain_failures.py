"""Finds jobs that a drain leaves undone because of a problem with the worker, such as a missing runner."""

from collections.abc import Callable, Collection, Iterator
from uuid import UUID

from django.db.models import Q, QuerySet

from django_backwave.core.outcome import (
    BUSY_CAUSE,
    NO_CONNECTION_CAUSE,
    NO_RUNNER_CAUSE,
    NOT_BEGUN_CAUSE,
)
from django_backwave.core.policy import MAX_UNROUTABLE_DELAY
from django_backwave.models import Job
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.limits.lanes import queues_with_waiting_jobs
from django_backwave.store.operate.pause import read_pauses
from django_backwave.store.reads.lookups import ready_queue_priorities

#: The search reads the ready jobs of at most this many combinations of queue and priority.
MAX_QUEUE_PRIORITIES = 10_000

_HANDED_BACK = Q(first_due_at__isnull=False) & (
    Q(cause__in=(NO_CONNECTION_CAUSE, BUSY_CAUSE))
    | Q(cause__startswith=NO_RUNNER_CAUSE)
    | Q(cause__startswith=NOT_BEGUN_CAUSE)
)


def find_job_left_by_worker_fault(
    serves: Callable[[str], bool],
    *,
    names: Collection[str],
    unable: Collection[str],
    closed: Collection[str],
    using: str,
) -> tuple[UUID, str] | None:
    """Return the id and name of a job that is left undone because of a worker's problem, or None.

    The problem, such as a runner that didn't start, may also have occurred in another worker.

    ``names``: the job names that the worker knows. ``unable``: the names for which the worker gets no runner.
    ``closed``: the queues that the worker can't serve now.
    """
    at, paused = clock.read(using, None), read_pauses(using=using)
    trouble = _HANDED_BACK | Q(name__in=unable, due_at__lte=at) | Q(queue__in=closed)
    # A job that a worker returned to its queue may be due a little later. Jobs due after that don't count.
    wanted = Q(
        trouble, name__in=set(names) - paused.names, due_at__lte=clock.add_seconds(at, MAX_UNROUTABLE_DELAY)
    )
    for queue, jobs in _pending_job_ranges(using):
        if serves(queue) and queue not in paused.queues:
            for job_id, name in jobs.filter(wanted).values_list("pk", "name")[:1]:
                return job_id, name
    return None


def _pending_job_ranges(using: str) -> Iterator[tuple[str, QuerySet[Job]]]:
    """Yield (queue, jobs) for the ready jobs and the jobs in lanes, in querysets that can use an index."""
    for queue, priority in ready_queue_priorities(limit=MAX_QUEUE_PRIORITIES, using=using):
        yield queue, ready_jobs(using).filter(queue=queue, priority=priority)
    for queue in queues_with_waiting_jobs(using):
        yield queue, waiting_jobs(using).filter(queue=queue, lane__isnull=False)
