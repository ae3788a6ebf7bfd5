"""Records that a Celery task starts, and revokes tasks by that.

Most tasks must start at most once. The history can't tell whether one has, because a claim is no start. So
each start writes a mark through the fence, and a revoke decides by it.
"""

from collections.abc import Sequence
from functools import cache
from uuid import UUID

from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job, Mark
from django_backwave.store import fence
from django_backwave.store.database import clock
from django_backwave.store.database.locking import is_postgres, waiting, writing
from django_backwave.store.operate import actions, locks
from django_backwave.store.postgres import plans

#: The names of the marks. Each holds the number of the last attempt that started, or was revoked as it ran.
STARTED, REVOKED = "celery-started", "celery-revoked"


def start(key: AttemptKey, *, worker: str, using: str) -> bool:
    """Mark an attempt as started. Returns False if its lease is lost, or its cancel was requested."""
    if is_postgres(using) and not clock.is_virtual():
        values = {"id": key.job_id, "attempt": key.attempt, "worker": worker}
        return bool(plans.write("begin", _start_sql(), values, using=using))
    with writing(using):
        list(waiting(Job.objects.using(using).filter(pk=key.job_id), using=using).values_list("pk"))
        held = fence.held([key.job_id], key.attempt, worker, using=using)
        if not held.filter(cancel_requested_at=None).exists():
            return False
        _mark(key, STARTED, using)
    return True


@cache
def _start_sql() -> str:
    return f"""
        INSERT INTO {Mark._meta.db_table} (job_id, name, attempt, begun_at)
        SELECT j.id, '{STARTED}', j.attempt, clock_timestamp()
          FROM (SELECT %(id)s::uuid AS id, %(attempt)s::int AS attempt) v, {Job._meta.db_table} j
         WHERE {fence.GUARD.format(instant="clock_timestamp()")} AND j.cancel_requested_at IS NULL
           FOR NO KEY UPDATE OF j
            ON CONFLICT (job_id, name) DO UPDATE SET attempt = EXCLUDED.attempt, begun_at = EXCLUDED.begun_at
    """


def _mark(key: AttemptKey, name: str, using: str) -> None:
    """Write a mark. The caller has locked the job's row."""
    values = {"attempt": key.attempt, "begun_at": clock.instant(using)}
    marks = Mark.objects.using(using)
    # An UPDATE that finds nothing would lock a gap of the index on MySQL.
    if marks.filter(job_id=key.job_id, name=name).exists():
        marks.filter(job_id=key.job_id, name=name).update(**values)
    else:
        marks.bulk_create([Mark(job_id=key.job_id, name=name, **values)])


def marked(job_ids: Sequence[UUID], name: str, *, using: str) -> dict[UUID, int]:
    """Return the attempt in a mark, for each of these jobs that has it."""
    return dict(
        Mark.objects.using(using).filter(job_id__in=job_ids, name=name).values_list("job_id", "attempt")
    )


def revoke(job_ids: Sequence[UUID], *, actor: str, using: str) -> None:
    """Cancel jobs, but let the tasks that have started go on. Those get a mark, which stops their retries."""
    with locks.of_jobs(list(job_ids), using=using):
        states = actions.locked_states(job_ids, using)
        started = marked(job_ids, STARTED, using=using)
        running = Job.objects.using(using).filter(pk__in=started, state=JobState.RUNNING.value)
        for job_id, attempt in running.values_list("pk", "attempt"):
            if started[job_id] == attempt:
                _mark(AttemptKey(job_id, attempt), REVOKED, using)
                del states[job_id]
        actions.cancel(
            [job_id for job_id in states if states[job_id] in UNFINISHED], actor=actor, using=using
        )
