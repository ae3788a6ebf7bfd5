"""The marks of a Celery task's job: which attempt has started it, and when it was revoked or requeued.

Most tasks must start at most once. The history can't tell whether one has, because a claim is no start. So
each start writes a mark through the fence.

Outcomes are written in batches, so a worker that dies leaves quick tasks that have succeeded without one. The
mark of a start therefore also names the attempts that have just succeeded in the same thread.

A quick task spends most of its time waiting for that commit. So on PostgreSQL two that follow each other in a
runner share one. The second then counts as started unless its worker reports that it has not.
"""

from collections.abc import Collection, Mapping, Sequence
from uuid import UUID

from django.db.models import TextField
from django.db.models.functions import Cast

from django_backwave.core.celery import SCHEMA
from django_backwave.core.jsontext import encode_json
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job, Mark
from django_backwave.models.fields import EncodedJSON
from django_backwave.store import fence, marks
from django_backwave.store.database import clock
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.postgres import plans

#: The names of the marks. Each holds the number of the job's last attempt at that time.
STARTED, REVOKED, REQUEUED = "celery-started", "celery-revoked", "celery-requeued"

#: So many marks after a task's own are searched for the one that tells of its success. No index has it.
SEARCHED = 50_000

#: It waits for no lock, so it can't deadlock with somebody who locks both jobs.
_START_TWO = f"""
    INSERT INTO {Mark._meta.db_table} (job_id, name, begun_at, attempt, result)
    SELECT v.id, '{STARTED}', clock_timestamp(), v.attempt, %(result)s
      FROM (VALUES (%(first)s::uuid, 1), (%(second)s::uuid, 1)) v(id, attempt)
     CROSS JOIN LATERAL (
        SELECT FROM {Job._meta.db_table} j
         WHERE {fence.GUARD.format(instant="clock_timestamp()")} AND j.cancel_requested_at IS NULL
           FOR NO KEY UPDATE SKIP LOCKED) held
    ON CONFLICT DO NOTHING"""


def start(key: AttemptKey, *, after: Sequence[AttemptKey] = (), worker: str, using: str) -> bool:
    """Mark an attempt as started. Returns False if its lease is lost, or its cancel was requested.

    ``after``: attempts whose tasks have succeeded.
    """
    return marks.put(key, STARTED, result=_naming(after), unless_cancelled=True, worker=worker, using=using)


def can_pair(key: AttemptKey, *, using: str) -> bool:
    """Whether an attempt's start may be committed together with another's.

    Only a first attempt's may: the mark of a later one would replace the evidence of an earlier start.
    """
    return key.attempt == 1 and is_postgres(using)


def start_two(
    first: AttemptKey, second: AttemptKey, *, after: Sequence[AttemptKey] = (), worker: str, using: str
) -> bool:
    """Try to do what ``start`` does for two attempts in one commit. After False, each needs ``start``."""
    if not (can_pair(first, using=using) and can_pair(second, using=using)) or clock.is_virtual():
        return False
    values = {"first": first.job_hex, "second": second.job_hex, "result": _naming(after), "worker": worker}
    return plans.write("start_two", _START_TWO, values, using=using) == 2


def undo_starts(job_ids: Collection[UUID], *, using: str) -> None:
    """Remove the marks of first attempts that have not started after all. The caller has locked the jobs."""
    if job_ids:
        Mark.objects.using(using).filter(job_id__in=job_ids, name=STARTED).delete()


def is_unwanted(key: AttemptKey, *, using: str) -> bool:
    """Whether a running attempt has been cancelled or revoked."""
    cancelled = Job.objects.using(using).filter(pk=key.job_id, cancel_requested_at__isnull=False)
    return cancelled.exists() or marks_of(key.job_id, using=using).get(REVOKED) == key.attempt


def has_succeeded(key: AttemptKey, *, using: str) -> bool:
    """Whether the start of another task tells that this attempt's task has succeeded."""
    starts = Mark.objects.using(using).filter(name=STARTED)
    own = starts.filter(job_id=key.job_id).values_list("pk", flat=True)
    naming = starts.alias(text=Cast("result", TextField())).filter(text__contains=encode_json(_name(key)))
    return any(naming.filter(pk__range=(pk, pk + SEARCHED)).exists() for pk in own)


def _naming(keys: Sequence[AttemptKey]) -> EncodedJSON | None:
    return EncodedJSON(encode_json(list(map(_name, keys)))) if keys else None


def _name(key: AttemptKey) -> str:
    return f"{key.job_hex}/{key.attempt}"


def mark(attempts: Mapping[UUID, int], name: str, *, using: str) -> None:
    """Write a mark for each of these jobs, whose rows the caller has locked."""
    if not attempts:
        return
    rows, at = Mark.objects.using(using), clock.instant(using)
    # By primary key: on MySQL an UPDATE that finds nothing locks a gap, and so does an INSERT after a DELETE.
    old = dict(rows.filter(job_id__in=attempts, name=name).values_list("job_id", "pk"))
    new = [
        Mark(old.get(id), job_id=id, name=name, attempt=each, begun_at=at) for id, each in attempts.items()
    ]
    rows.bulk_update([each for each in new if each.job_id in old], ["attempt", "begun_at"])
    rows.bulk_create([each for each in new if each.job_id not in old])


def mark_requeued(job_ids: Collection[UUID], *, using: str) -> None:
    """Let the tasks among these jobs start afresh. The caller has locked their rows."""
    tasks = Job.objects.using(using).filter(pk__in=job_ids, schema=SCHEMA)
    mark(dict(tasks.values_list("pk", "attempt")), REQUEUED, using=using)


def marks_of(job_id: UUID, *, using: str) -> dict[str, int]:
    """Return the attempt in each mark of a job, by the mark's name."""
    return dict(Mark.objects.using(using).filter(job_id=job_id).values_list("name", "attempt"))


def started(job_ids: Collection[UUID], *, using: str) -> dict[UUID, int]:
    """Return the last attempt that has started, for each of these jobs that has one."""
    return marked(STARTED, job_ids, using=using)


def marked(name: str, job_ids: Collection[UUID], *, using: str) -> dict[UUID, int]:
    """Return the attempt in a mark, for each of these jobs that has it."""
    found = Mark.objects.using(using).filter(job_id__in=job_ids, name=name)
    return dict(found.values_list("job_id", "attempt"))
