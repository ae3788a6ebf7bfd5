"""Decides which lapsed leases a sweep must spare, so that an outage costs no living worker its jobs (G2).

A worker's silence proves something only if it could have been heard. So each sweep *notices* the leases that
have missed their renewals, which needs a database that takes writes. The time between two notices counts
towards a lease's grace, unless it was so long that it may hide an outage. Usually the grace has passed before
the lease runs out, and nothing is delayed.

A sweep also stores its notice in the holder's row, because its own worker may exit before the grace is over.
"""

from collections.abc import Collection, Container, Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Expression, QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.models import Lease, Worker
from django_backwave.models.worker import GRACE_PASSED_KEY, NOTICED_AT_KEY, WRITE_TEST_KEY
from django_backwave.store.database import clock
from django_backwave.store.database.locking import UNUSED_ID, skip_locked, write_transaction

#: The time that a worker gets to renew a lease, once the database takes writes again.
GRACE_SECONDS = 10.0

#: A sweep notices a lease that has this long left.
NOTICE_SECONDS = 15.0

#: For a short lease, both times are this share of it. A lease that is being renewed always has more left.
MAX_SHARE_OF_LEASE = 0.5

#: A worker's sweeps are at most five seconds apart. A longer gap between two notices may hide an outage.
MAX_GAP_SECONDS = 6.0

#: Such a gap still counts for this share of the grace, or workers that live briefly would never end a lease.
SHARE_OF_GRACE_FOR_UNKNOWN_GAP = 0.25


class Spared(NamedTuple):
    """The leases that a sweep must not end: those of these jobs, and all that outlast ``checked_at``."""

    job_ids: list[UUID]
    checked_at: datetime


class _Notice(NamedTuple):
    """A Unix time at which the database has taken a write, and the seconds of a grace that had passed."""

    at: float
    grace_passed: float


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
    """Remembers the latest notice that the sweeps of the worker ``sweeper`` have made of each lease."""

    def __init__(self, sweeper: str) -> None:
        self._sweeper = sweeper
        self._notices: dict[_EndingLease, _Notice] = {}

    def find_spared(self, *, dead_workers: Container[str] = (), using: str) -> Spared:
        """Notice the leases that miss their renewals, and return the lapsed ones whose grace is not over."""
        at, earlier = clock.read(using), self._notices
        overdue = _read_overdue_leases(at, dead_workers, using)
        self._notices = {
            lease: notice
            for lease, stored in overdue.items()
            if (notice := earlier.get(lease, stored)) and lease.notice_from <= notice.at
        }
        if in_grace := list(filter(self._is_in_grace, overdue)):
            self._notice(in_grace, using)
        now = to_utc(at).timestamp()
        job_ids = [lease.job_id for lease in in_grace if lease.ends_at <= now and self._is_in_grace(lease)]
        return Spared(job_ids, at)

    def _is_in_grace(self, lease: _EndingLease) -> bool:
        return lease not in self._notices or self._notices[lease].grace_passed < lease.grace

    def _notice(self, leases: Collection[_EndingLease], using: str) -> None:
        """Notice these leases if the database takes writes. Blocks or raises if a renewal would."""
        with write_transaction(using):
            Lease.objects.using(using).filter(pk=UNUSED_ID).update(worker="")  # waits for a lock on the table
            # A frozen holder may have locked its row, so write to this worker's own row too.
            workers = [self._sweeper, *(lease.worker for lease in leases)]
            test = {WRITE_TEST_KEY: to_utc(clock.read(using)).timestamp()}
            has_written = _add_to_rules(dict.fromkeys(workers, test), using)
        if not has_written:
            return
        # Take the notice's time only now, because the commit may have waited for a synchronous standby.
        now = to_utc(clock.read(using)).timestamp()
        for lease in leases:
            self._notices[lease] = _next_notice(self._notices.get(lease), now, grace=lease.grace)
        # A row has room for one notice, so it gets that of the lease with the most grace left.
        to_store = {
            lease.worker: {NOTICED_AT_KEY: now, GRACE_PASSED_KEY: self._notices[lease].grace_passed}
            for lease in sorted(leases, key=lambda lease: -self._notices[lease].grace_passed)
        }
        with write_transaction(using):
            _add_to_rules(to_store, using)


def _next_notice(earlier: _Notice | None, now: float, *, grace: float) -> _Notice:
    if earlier is None:
        return _Notice(now, 0.0)
    gap = now - earlier.at
    # A gap that isn't positive means that the database's clock stands still, or was set back.
    passed = gap if 0 < gap <= MAX_GAP_SECONDS else grace * SHARE_OF_GRACE_FOR_UNKNOWN_GAP
    return _Notice(now, earlier.grace_passed + passed)


def _read_overdue_leases(
    at: datetime, dead_workers: Container[str], using: str
) -> dict[_EndingLease, _Notice | None]:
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
                found[lease] = _Notice(holder.noticed_at, holder.grace_passed) if holder.noticed_at else None
    return found


def _add_to_rules(values: Mapping[str, Mapping[str, float]], using: str) -> bool:
    """Add to the ``rules`` of each named worker whose row isn't locked. False if there is none."""
    rows = Worker.objects.using(using).filter(name__in=sorted(values))
    unlocked = skip_locked(rows.only("rules").readable(), using=using)
    writable = [worker for worker in unlocked if isinstance(worker.rules, dict)]
    for worker in writable:
        rows.filter(name=worker.name).update(rules={**worker.rules, **values[worker.name]})
    return bool(writable)
