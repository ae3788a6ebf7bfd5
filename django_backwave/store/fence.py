"""The fence (G4): a write to a job applies only while (worker, attempt) holds its unexpired lease.

Every outcome, renewal and release starts from one of two equal guards: ``held`` for the ORM, and ``GUARD``
for PostgreSQL's batches. All four columns belong to the row that is updated.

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


def held(
    job_ids: Sequence[UUID], attempt: int, worker: str, *, using: str, now: datetime | None = None
) -> LeaseQuerySet:
    """Return the rows among these jobs that the fence lets this worker's attempt write.

    ``held(...).update(...)`` is the fenced write; its row count says how many the fence let through.
    """
    leases: LeaseQuerySet = Lease.objects.using(using)
    return leases.of(job_ids).held_by(worker, attempt).live(clock.instant(using, now))


#: The same guard for a batch: ``j`` is the job's row, and ``v`` the values given for it. It runs in a
#: sub-select that locks the row. ``+ 0`` keeps PostgreSQL from using the index of leases, which looks empty
#: in old statistics and is ten times slower than the primary key.
GUARD = f"""
    j.id = v.id
    AND j.state + 0 = {JobState.RUNNING.value}
    AND j.worker = %(worker)s
    AND j.attempt = v.attempt
    AND j.lease_expires_at > {{instant}}
"""


def guard_of_one(instant: str) -> str:
    """Return ``GUARD`` for one job, with the parameters ``id`` and ``attempt``. Every database takes it."""
    return GUARD.format(instant=instant).replace("v.id", "%(id)s").replace("v.attempt", "%(attempt)s")


def still_held(
    keys: Collection[AttemptKey], worker: str, *, using: str, now: datetime | None = None
) -> set[AttemptKey]:
    """Return which attempts still hold a live lease by the committed rows, without any lock.

    Call this for attempts that a fenced write did not match. If one still holds its lease, the write only
    skipped its row, as it does when somebody else has locked it. The others were refused by the fence.
    """
    leases: LeaseQuerySet = Lease.objects.using(using)
    rows = (
        leases.of([key.job_id for key in keys])
        .held_by(worker)
        .live(clock.instant(using, now))
        .values_list("pk", "attempt")
    )
    return {AttemptKey(*row) for row in rows} & set(keys)
