"""The turn to look, and the findings.

Each database has a copy of the one row, so that any of them can be away. A process takes the turn in all that
answer, in one order, and reads the copy with the highest ``version``.
"""

import json

from django.db.models import QuerySet

from django_backwave.alerts.decide import Finding, Findings
from django_backwave.models import Alert
from django_backwave.store.database import clock
from django_backwave.store.database.upsert import insert_new

#: Seconds after which the turn of a process that has died or hangs is over.
TURN = 300.0


def take(*, using: str, rest: float) -> Alert | None:
    """Take the turn and return the row, unless another has the turn or has looked within ``rest`` seconds."""
    row, now = Alert.objects.using(using).filter(pk=1), clock.read(using)
    # Ranges, so that an instant from a clock that was ahead doesn't end all alerts.
    free = row.exclude(taken_at__range=(clock.after(now, -TURN), clock.after(now, TURN)))
    if rest:
        free = free.exclude(looked_at__range=(clock.after(now, -rest), clock.after(now, rest)))
    is_won = free.update(taken_at=now) or (not row.exists() and insert_new([Alert(1, taken_at=now)], using))
    return row.get() if is_won else None


def findings_of(row: Alert) -> Findings:
    """Return a row's findings, without the fields that only a later release knows."""
    return {key: Finding(*each[: len(Finding._fields)]) for key, each in json.loads(row.findings).items()}


def keep(row: Alert, findings: Findings, *, version: int, using: str) -> None:
    """Store the findings, unless the turn has gone to another process."""
    _held(row, using).update(findings=json.dumps(findings), version=version, looked_at=row.taken_at)


def release(row: Alert, *, using: str) -> None:
    """End the turn."""
    _held(row, using).update(taken_at=None)


def _held(row: Alert, using: str) -> QuerySet[Alert]:
    return Alert.objects.using(using).filter(pk=1, taken_at=row.taken_at)
