"""Follows a job from an outbox to the jobs' database."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import batched
from uuid import UUID

from django.db import DatabaseError, InterfaceError

from django_backwave.core.bridge import DELIVER
from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.models import Job, Operation
from django_backwave.models.job import JSON_COLUMNS
from django_backwave.store.database.aliases import watched
from django_backwave.store.database.timeouts import time_limit

#: Seconds that another database has for its answer.
TIME_LIMIT = 2.0


def carrier(job_id: UUID, *, using: str) -> Job | None:
    """Return the job that delivers this one from a database."""
    jobs = Job.objects.using(using).filter(pk=job_id, name=DELIVER)
    return jobs.defer("cause", *JSON_COLUMNS).readable().first()


def undelivered(job_id: UUID, *, to: str) -> tuple[str, Job] | None:
    """Look through the other databases for an outbox that still has a job; return its alias and the row."""
    for using in watched():
        with suppress(DatabaseError, InterfaceError):  # it may be away, or lack our tables
            if using != to:
                with time_limit(TIME_LIMIT, using):
                    job = carrier(job_id, using=using)
                if job is not None and job.state != JobState.SUCCEEDED:
                    return using, job
    return None


def any_undelivered(job_ids: Iterable[UUID], *, using: str) -> bool:
    """Whether the outbox of a database is still trying to deliver one of these jobs."""
    jobs = Job.objects.using(using).filter(name=DELIVER, state__in=UNFINISHED)
    return any(jobs.filter(pk__in=batch).exists() for batch in batched(job_ids, 500))


def led_to(job_id: UUID, *, using: str) -> UUID:
    """Return the job that a delivered enqueue has led to. That is another one if its key was taken."""
    return Operation.objects.using(using).filter(pk=job_id).values_list("job_id", flat=True).first() or job_id
