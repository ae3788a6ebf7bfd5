"""Finds the jobs that an operation would make due only after their expiry."""

from collections.abc import Collection, Iterator
from datetime import datetime
from itertools import batched
from uuid import UUID

from django.db.models import Case, When
from django.utils.module_loading import import_string

from django_backwave import add_ons, conf
from django_backwave.core import celery
from django_backwave.models import Job
from django_backwave.store.database.locking import lock_rows
from django_backwave.store.latches import queries
from django_backwave.store.running import celery_marks

#: How many messages of Celery's tasks are in memory at a time.
FETCH_SIZE = 100


def find_expired_by(job_ids: Collection[UUID], at: datetime, *, lock: bool = True, using: str) -> set[UUID]:
    """Return those of these jobs whose expiry is not later than ``at``."""
    jobs = queries.jobs_by_id(job_ids, using)
    # A change needs a locking read, because its snapshot may be older than a replacement's new expiry.
    rows = lock_rows(jobs, using=using) if lock else jobs
    found = list(rows.values_list("pk", "schema", Case(When(expires_at__lte=at, then=True), default=False)))
    tasks = [pk for pk, schema, _ in found if schema == celery.SCHEMA and conf.has_celery()]
    expired = {pk for pk, _, has_expired in found if has_expired}
    return expired | {pk for pk, expiry in _read_task_expiries(tasks, using) if expiry <= at}


def _read_task_expiries(job_ids: Collection[UUID], using: str) -> Iterator[tuple[UUID, datetime]]:
    """Yield the expiries that are in force for Celery's tasks, which have them in their messages."""
    for batch in batched(job_ids, FETCH_SIZE):
        read_expiry = import_string(add_ons.CELERY_EXPIRY_READER)
        requeued_at = celery_marks.last_requeued_at(batch, using=using)
        for pk, payload in queries.jobs_by_id(batch, using).values_list("pk", Job.as_stored("payload")):
            if expiry := read_expiry(payload, requeued_at.get(pk)):
                yield pk, expiry
