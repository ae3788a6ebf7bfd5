"""Decides which lapsed leases a sweep must spare, so that an outage costs no living worker its jobs (G2).

A worker's silence proves something only if it could have been heard. So a sweep first *notices* a lease that
has missed its renewals, which needs a database that takes writes. The lease may be ended once that notice is
``GRACE_SECONDS`` old. Usually the notice comes before the lease runs out, and nothing is delayed.

A sweep also stores its notice in the holder's row, because its own worker may exit before the grace is over.
"""

from collections.abc import Collection, Container
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Expression, QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.models import Lease, Worker
from django_backwave.models.worker import NOTICED_AT_KEY, WRITE_TEST_KEY
from django_backwave.store.database import clock
from django_backwave.store.database.locking import UNUSED_ID, skip_locked, write_transaction

#: The time that a worker gets to renew a lease, once the database takes writes again.
GRACE_SECONDS = 10.0

#: A sweep notices a lease that has this long left.
NOTICE_SECONDS = 15.0

#: For a short lease, both times are this share of it. A lease that is being renewed always has more left.
MAX_SHARE_OF_LEASE = 0.5


class Spared(NamedTuple):
    """The leases that a sweep must not end: those of these jobs, and all that outlast ``checked_at``."""

    job_ids: list[UUID]
    checked_at: datetime


class _EndingLease(NamedTuple):
    """A lease up to its next renewal. Its times are Unix times on the database's clock."""

    job_id: UUID
    worker: str
    ends_at: float
    seconds: float

    @property
    def notice_from(self) -> float:
        return self.ends_at - min(NOTICE_SECONDS, self.seconds * MAX_SHARE_OF_LEASE)

    @property
    def grace(self) -> float:
        return min(GRACE_SECONDS, self.seconds * MAX_SHARE_OF_LEASE)


def ending_lease_queries(at: Expression | datetime, using: str) -> list[QuerySet[Any]]:
    """Return the query for the leases that have run out, or will within ``NOTICE_SECONDS``."""
    ending = Lease.objects.using(using).expired(at + timedelta(seconds=NOTICE_SECONDS))
    # ORDER BY forces the index. Without it, PostgreSQL may read the whole table to find nothing.
    return [ending.order_by("lease_expires_at")]


class LeaseGrace:
    """Remembers when the sweeps of the worker ``sweeper`` have noticed each lease."""

    def __init__(self, sweeper: str) -> None:
        self._sweeper = sweeper
        self._noticed_at: dict[_EndingLease, float] = {}

    def find_spared(self, *, dead_workers: Container[str] = (), using: str) -> Spared:
        """Notice the leases that miss their renewals, and return the lapsed ones whose grace is not over."""
        at = clock.read(using)
        now, earlier = to_utc(at).timestamp(), self._noticed_at
        overdue = _read_overdue_leases(at, dead_workers, using)
        self._noticed_at = {
            lease: noticed_at
            for lease, stored in overdue.items()
            # A notice from the future was made before the database's clock was set back.
            if (noticed_at := earlier.get(lease, stored)) and lease.notice_from <= noticed_at <= now
        }
        if new := [lease for lease in overdue if lease not in self._noticed_at]:
            self._notice(new, using)
        job_ids = [
            lease.job_id
            for lease in overdue
            if lease.ends_at <= now < self._noticed_at.get(lease, now) + lease.grace
        ]
        return Spared(job_ids, at)

    def _notice(self, leases: Collection[_EndingLease], using: str) -> None:
        """Notice these leases if the database takes writes. Blocks or raises if a renewal would."""
        holders = {lease.worker for lease in leases}
        with write_transaction(using):
            Lease.objects.using(using).filter(pk=UNUSED_ID).update(worker="")  # waits for a lock on the table
            # A frozen holder may have locked its row, so write to this worker's own row too.
            has_written = _store_current_time(WRITE_TEST_KEY, {self._sweeper, *holders}, using)
        if has_written:
            # Take the notice's time only now, because the commit may have waited for a synchronous standby.
            self._noticed_at |= dict.fromkeys(leases, to_utc(clock.read(using)).timestamp())
            with write_transaction(using):
                _store_current_time(NOTICED_AT_KEY, holders, using)


def _read_overdue_leases(
    at: datetime, dead_workers: Container[str], using: str
) -> dict[_EndingLease, float | None]:
    """Return the leases that miss their renewals and could still get one, each with its stored notice.

    A worker without a row has exited, and one that reports no lease never renews late.
    """
    [ending] = ending_lease_queries(at, using)
    rows: Any = ending.only("worker", "lease_expires_at", "lease_seconds")
    leases = [lease for lease in rows.readable() if lease.worker not in dead_workers]
    workers = Worker.objects.using(using).filter(name__in={lease.worker for lease in leases})
    holders = {worker.name: worker for worker in workers.only("rules").readable()}
    found, now = {}, to_utc(at).timestamp()
    for row in leases:
        if (holder := holders.get(row.worker)) and holder.lease:
            ends_at = to_utc(row.lease_expires_at).timestamp()
            lease = _EndingLease(row.pk, row.worker, ends_at, row.lease_seconds or holder.lease)
            if lease.notice_from <= now:
                found[lease] = holder.noticed_at
    return found


def _store_current_time(key: str, workers: Collection[str], using: str) -> bool:
    """Store the time in the ``rules`` of those workers whose rows aren't locked. False if there are none."""
    stamp = {key: to_utc(clock.read(using)).timestamp()}
    rows = Worker.objects.using(using).filter(name__in=sorted(workers))
    unlocked = skip_locked(rows.only("rules").readable(), using=using)
    writable = [worker for worker in unlocked if isinstance(worker.rules, dict)]
    for worker in writable:
        rows.filter(name=worker.name).update(rules=worker.rules | stamp)
    return bool(writable)
