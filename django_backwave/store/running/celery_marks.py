"""The marks of a Celery task's job: which attempt has started it, and when it was revoked or requeued.

Most tasks must start at most once. The job's history can't show whether a task has started, because a claimed
job may never start. So each start writes a mark through the fence.

Outcomes are written in batches, so a worker may die before it records the success of a short task. Therefore
each start mark also names the attempt that has just succeeded in the same thread.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from uuid import UUID

from django.db.models import TextField
from django.db.models.functions import Cast

from django_backwave.base.timestamps import to_utc
from django_backwave.core.celery import SCHEMA
from django_backwave.core.text.jsontext import encode_json
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job, Lease, Mark, Worker
from django_backwave.models.fields import EncodedJSON
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store.database import clock
from django_backwave.store.running import marks

#: The values of ``Mark.name`` for a Celery task's events. Each such row stores the job's attempt number at
#: the time of the event.
STARTED = "celery-started"
REVOKED = "celery-revoked"
REQUEUED = "celery-requeued"

#: How many ``Mark`` rows after a task's own start ``has_succeeded()`` searches. No index helps that search.
MAX_MARKS_SEARCHED = 50_000


def mark_started(key: AttemptKey, *, after: AttemptKey | None = None, worker: str, using: str) -> bool:
    """Mark an attempt as started. Returns False if its lease is lost, or its cancel was requested.

    ``after`` is the thread's previous attempt, if its task has succeeded.
    """
    result = EncodedJSON(encode_json([_attempt_label(after)])) if after else None
    return marks.write_mark(key, STARTED, result=result, unless_cancelled=True, worker=worker, using=using)


def is_cancelled_or_revoked(key: AttemptKey, *, using: str) -> bool:
    """Whether a running attempt has been cancelled or revoked."""
    cancelled = Job.objects.using(using).filter(pk=key.job_id, cancel_requested_at__isnull=False)
    return cancelled.exists() or read_marks(key.job_id, using=using).get(REVOKED) == key.attempt


def running_tasks_with_cancel_request(*, using: str) -> LeaseQuerySet:
    """Return the running tasks whose cancel was requested."""
    leases: LeaseQuerySet = Lease.objects.using(using)
    # The ordering makes PostgreSQL use the index on leases. Otherwise it may scan the whole job table.
    return leases.filter(
        lease_expires_at__isnull=False, schema=SCHEMA, cancel_requested_at__isnull=False
    ).order_by("lease_expires_at")


def cancel_requests_on_silent_workers(*, since: datetime, using: str) -> LeaseQuerySet:
    """Return the running tasks whose cancel was requested, and whose worker was not seen after ``since``."""
    alive = Worker.objects.using(using).filter(seen_at__gt=since)
    return running_tasks_with_cancel_request(using=using).exclude(worker__in=alive.values("name"))


def has_succeeded(key: AttemptKey, *, using: str) -> bool:
    """Whether this attempt is known to have succeeded, even if its worker died before writing the outcome.

    The evidence is the start mark of the next task in the same thread, which names the attempt.
    """
    starts = Mark.objects.using(using).filter(name=STARTED)
    own_mark_ids = starts.filter(job_id=key.job_id).values_list("pk", flat=True)
    # Search the JSON as text, because a stored mark may name two attempts.
    naming_attempt = starts.alias(text=Cast("result", TextField())).filter(
        text__contains=encode_json(_attempt_label(key))
    )
    return any(naming_attempt.filter(pk__range=(pk, pk + MAX_MARKS_SEARCHED)).exists() for pk in own_mark_ids)


def _attempt_label(key: AttemptKey) -> str:
    return f"{key.job_hex}/{key.attempt}"


def upsert_marks(attempts: Mapping[UUID, int], name: str, *, using: str, now: datetime | None = None) -> None:
    """Insert or update the mark ``name`` of each job, with its attempt number. Lock the jobs' rows first."""
    if not attempts:
        return
    rows, at = Mark.objects.using(using), clock.current_time(using, now)
    # Find the existing marks first, and update them by primary key. On MySQL, both alternatives would take a
    # gap lock: an UPDATE that matches no row, and a DELETE followed by an INSERT.
    old = dict(rows.filter(job_id__in=attempts, name=name).values_list("job_id", "pk"))
    new = [
        Mark(old.get(id), job_id=id, name=name, attempt=each, begun_at=at) for id, each in attempts.items()
    ]
    rows.bulk_update([each for each in new if each.job_id in old], ["attempt", "begun_at"])
    rows.bulk_create([each for each in new if each.job_id not in old])


def mark_requeued(job_ids: Collection[UUID], *, using: str, now: datetime | None) -> None:
    """Mark the Celery tasks among these jobs as requeued, so they may start again. Lock their rows first."""
    tasks = Job.objects.using(using).filter(pk__in=job_ids, schema=SCHEMA)
    upsert_marks(dict(tasks.values_list("pk", "attempt")), REQUEUED, using=using, now=now)


def last_requeued_at(job_ids: Collection[UUID], *, using: str) -> dict[UUID, datetime]:
    """Return the time of the last requeue by job id. Omits jobs that were never requeued."""
    found = Mark.objects.using(using).filter(job_id__in=job_ids, name=REQUEUED)
    return {job_id: to_utc(at) for job_id, at in found.values_list("job_id", "begun_at")}


def read_marks(job_id: UUID, *, using: str) -> dict[str, int]:
    """Return the attempt number in each of a job's marks, by the mark's name."""
    return dict(Mark.objects.using(using).filter(job_id=job_id).values_list("name", "attempt"))


def first_started_at(job_ids: Collection[UUID], *, using: str) -> dict[UUID, datetime]:
    """Return the time of the first start by job id. Omits jobs that have never started."""
    found = Mark.objects.using(using).filter(job_id__in=job_ids, name=STARTED)
    return dict(found.values_list("job_id", "begun_at"))


def last_started_attempts(job_ids: Collection[UUID], *, using: str) -> dict[UUID, int]:
    """Return the number of the last started attempt by job id. Omits jobs that have never started."""
    return read_marked_attempts(STARTED, job_ids, using=using)


def read_marked_attempts(name: str, job_ids: Collection[UUID], *, using: str) -> dict[UUID, int]:
    """Return the attempt number in the mark called ``name``, by job id. Omits jobs without that mark."""
    found = Mark.objects.using(using).filter(job_id__in=job_ids, name=name)
    return dict(found.values_list("job_id", "attempt"))
