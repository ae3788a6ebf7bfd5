"""The fence (G4): a write to a job applies only while (worker, attempt) holds its unexpired lease.

Every outcome, renewal and release uses one of two equivalent guards: ``held_leases`` for the ORM, and
``GUARD`` for PostgreSQL's batches. Both check only four columns of the row that is being updated.

The attempt is checked because a worker may claim a job again while its old thread still runs. The worker is
checked because a database that was restored from a backup may give one attempt number to a second worker.
"""

from collections.abc import Collection, Sequence
from datetime import datetime
from uuid import UUID

from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Lease
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store.database import clock


def held_leases(
    job_ids: Sequence[UUID], attempt: int, worker: str, *, using: str, now: datetime | None = None
) -> LeaseQuerySet:
    """Return a queryset of the given jobs whose unexpired lease belongs to this worker and attempt.

    ``held_leases(...).update(...)`` is the fenced write. Its row count says how many jobs passed the fence.
    """
    leases: LeaseQuerySet = Lease.objects.using(using)
    return leases.of(job_ids).held_by(worker, attempt).live(clock.current_time(using, now))


#: The condition of ``held_leases()`` as SQL, for a batch. ``j`` is the job's row, ``v`` holds the id and the
#: attempt that the worker has sent, and ``{instant}`` is the SQL for the current time. The condition runs in
#: a subquery that locks the row. ``+ 0`` keeps PostgreSQL from using the index on leases: that index looks
#: empty in outdated statistics, and is ten times slower than the primary key.
GUARD = f"""
    j.id = v.id
    AND j.state + 0 = {JobState.RUNNING.value}
    AND j.worker = %(worker)s
    AND j.attempt = v.attempt
    AND j.lease_expires_at > {{instant}}
"""


def single_job_guard_sql(now_sql: str) -> str:
    """Return the fence's SQL condition for one job, with the parameters ``id``, ``attempt`` and ``worker``.

    ``now_sql`` is the SQL for the current time. The condition works on every database.
    """
    return GUARD.format(instant=now_sql).replace("v.id", "%(id)s").replace("v.attempt", "%(attempt)s")


def find_attempts_with_lease(
    keys: Collection[AttemptKey], worker: str, *, using: str, now: datetime | None = None
) -> set[AttemptKey]:
    """Return the attempts that still hold an unexpired lease. Reads committed rows, and takes no locks.

    Call this for attempts that a fenced write did not match. If an attempt still holds its lease, the write
    only skipped its row, for example because the row was locked. The fence has refused the other attempts.
    """
    leases: LeaseQuerySet = Lease.objects.using(using)
    rows = (
        leases.of([key.job_id for key in keys])
        .held_by(worker)
        .live(clock.current_time(using, now))
        .values_list("pk", "attempt")
    )
    return {AttemptKey(*row) for row in rows} & set(keys)
