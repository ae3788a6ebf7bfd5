"""Follows a job from an outbox to the jobs' database."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import batched
from uuid import UUID

from django.db import DatabaseError, InterfaceError

from django_backwave.core.bridge import DELIVER
from django_backwave.core.states import JobState
from django_backwave.models import Job, Operation
from django_backwave.models.job import JSON_COLUMNS
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.database.timeouts import time_limit

#: The time limit for a query on another database.
TIME_LIMIT_SECONDS = 2.0

#: Ids per statement.
BATCH_SIZE = 500


def find_delivery(job_id: UUID, *, using: str) -> Job | None:
    """Return the outbox job in this database that delivers the given job."""
    jobs = Job.objects.using(using).filter(pk=job_id, name=DELIVER)
    return jobs.defer("cause", *JSON_COLUMNS).readable().first()


def find_undelivered(job_id: UUID, *, to: str) -> tuple[str, Job] | None:
    """Search the other databases for a job's unfinished delivery; return the alias and the delivery's row."""
    for using in aliases_with_jobs():
        with suppress(DatabaseError, InterfaceError):  # the database may be down, or lack BackWave's tables
            if using != to:
                with time_limit(TIME_LIMIT_SECONDS, using):
                    job = find_delivery(job_id, using=using)
                if job is not None and job.state != JobState.SUCCEEDED:
                    return using, job
    return None


def outstanding_deliveries(job_ids: Iterable[UUID], *, using: str) -> dict[UUID, JobState]:
    """Return the state of each delivery of these jobs that an outbox has, unless it has succeeded."""
    jobs = Job.objects.using(using).values_list("pk", "name", "state")
    rows = (row for batch in batched(job_ids, BATCH_SIZE) for row in jobs.filter(pk__in=batch))
    return {
        pk: JobState(state) for pk, name, state in rows if name == DELIVER and state != JobState.SUCCEEDED
    }


def resulting_job_id(job_id: UUID, *, using: str) -> UUID:
    """Return the id of the job that an outbox enqueue resulted in.

    That is ``job_id`` itself, unless the job's key was taken and the enqueue returned an existing job.
    """
    return resulting_job_ids([job_id], using=using)[job_id]


def resulting_job_ids(job_ids: Collection[UUID], *, using: str) -> dict[UUID, UUID]:
    """Map the id of each outbox enqueue to the id of the job that it created, or found under its key."""
    rows = Operation.objects.using(using).values_list("pk", "job_id")
    found = dict(row for batch in batched(job_ids, BATCH_SIZE) for row in rows.filter(pk__in=batch))
    return {id: found.get(id) or id for id in job_ids}
