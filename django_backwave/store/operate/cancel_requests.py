"""Stores the cancels of running jobs that atomic work can't write itself (G23).

At a strict isolation level, a write to a running job's row conflicts with each heartbeat since the snapshot.
So the transaction inserts a *request*, which is a mark of no job, and commits or rolls back with it.
``actions.py`` carries the request out after the commit, or else in the next sweep.
"""

from collections.abc import Collection
from datetime import datetime
from typing import Any
from uuid import UUID

from django.db.models import Expression, Q, QuerySet

from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Job, Mark
from django_backwave.store.database import clock
from django_backwave.store.database.locking import skip_locked

#: The ``job_id`` of all requests, by which an index finds them. No job has it.
_NO_JOB_ID = UUID(int=1)


def insert_for_running_jobs(
    job_ids: Collection[UUID], matching: Q | None, *, using: str, now: datetime | None
) -> set[UUID]:
    """Insert a request for each matching job that the snapshot shows as running, and return these jobs."""
    jobs = Job.objects.using(using).filter(matching or Q(), pk__in=job_ids, state=JobState.RUNNING.value)
    running = set(jobs.values_list("pk", flat=True))
    at = clock.current_time(using, now)
    # The suffix keeps two transactions that cancel one job from conflicting.
    Mark.objects.using(using).bulk_create(
        Mark(job_id=_NO_JOB_ID, name=f"{job_id}/{new_id()}", attempt=0, begun_at=at) for job_id in running
    )
    return running


def sweep_queries(_: Expression, using: str) -> list[QuerySet[Any]]:
    """Return the query that has rows if a request waits."""
    return [_requests(using).order_by("name")]


def read_job_ids(*, using: str) -> dict[int, UUID]:
    """Return the job to cancel, by the id of each request."""
    names = _requests(using).values_list("pk", "name")
    return {request_id: UUID(name.partition("/")[0]) for request_id, name in names}


def take(request_id: int, *, using: str) -> bool:
    """Delete a request in the open transaction. False if another transaction has taken it."""
    request = Mark.objects.using(using).filter(pk__in=[request_id])
    return bool(skip_locked(request, using=using).values_list("pk") and request._raw_delete(using))


def delete_for_jobs(job_ids: Collection[UUID], *, using: str) -> None:
    """Delete the requests that no sweep has carried out yet, because these jobs are requeued."""
    if ids := [request_id for request_id, job_id in read_job_ids(using=using).items() if job_id in job_ids]:
        Mark.objects.using(using).filter(pk__in=ids)._raw_delete(using)


def _requests(using: str) -> QuerySet[Mark]:
    return Mark.objects.using(using).filter(job_id=_NO_JOB_ID)
