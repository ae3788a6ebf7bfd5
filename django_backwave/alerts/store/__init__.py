"""Stores the findings, and a lock that lets only one process poll for alerts at a time.

Each database has a copy of the single row, so that any database may be down. A process takes the lock in all
reachable databases, always in the same order, and reads the copy with the highest ``version``.
"""

import json

from django.db.models import QuerySet

from django_backwave.alerts.decide import Finding, Findings
from django_backwave.models import Alert
from django_backwave.store.database import clock
from django_backwave.store.database.upsert import insert_new

#: The lock for polling expires after this long, in case its process has died or hangs.
POLL_LOCK_SECONDS = 300.0


def acquire_poll_lock(*, using: str, rest: float) -> Alert | None:
    """Take the lock for polling, and return the alert row.

    Return None if another process has the lock, or has polled within ``rest`` seconds.
    """
    row, now = Alert.objects.using(using).filter(pk=1), clock.read(using)
    # Compare with ranges, so that a timestamp from a clock that was ahead can't block alerts indefinitely.
    free = row.exclude(
        taken_at__range=(
            clock.add_seconds(now, -POLL_LOCK_SECONDS),
            clock.add_seconds(now, POLL_LOCK_SECONDS),
        )
    )
    if rest:
        free = free.exclude(looked_at__range=(clock.add_seconds(now, -rest), clock.add_seconds(now, rest)))
    is_won = free.update(taken_at=now) or (not row.exists() and insert_new([Alert(1, taken_at=now)], using))
    return row.get() if is_won else None


def findings_of(row: Alert) -> Findings:
    """Return a row's findings, without the fields that only a later release knows."""
    return {key: Finding(*each[: len(Finding._fields)]) for key, each in json.loads(row.findings).items()}


def save_findings(row: Alert, findings: Findings, *, version: int, using: str) -> None:
    """Store the findings, unless the lock for polling has expired and another process has taken it."""
    _row_if_lock_still_held(row, using).update(
        findings=json.dumps(findings), version=version, looked_at=row.taken_at
    )


def release_poll_lock(row: Alert, *, using: str) -> None:
    """Release the lock for polling, unless another process has taken it meanwhile."""
    _row_if_lock_still_held(row, using).update(taken_at=None)


def _row_if_lock_still_held(row: Alert, using: str) -> QuerySet[Alert]:
    return Alert.objects.using(using).filter(pk=1, taken_at=row.taken_at)
