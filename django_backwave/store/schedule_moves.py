"""What a deploy does to the rows of declared schedules: one is taken out of the code, or its job is moved."""

from collections.abc import Collection
from datetime import datetime

from django.db.models import Q

from django_backwave.core.schedules import CODE, RETIRED_AFTER, STORED, Row, inherited
from django_backwave.models import Schedule
from django_backwave.store import schedules
from django_backwave.store.database import clock
from django_backwave.store.database.locking import patience, unlocked, writing


def untaken(*, using: str) -> list[str]:
    """Return the declared schedules that are not retired, and have long had an occurrence waiting."""
    overdue = Q(pk__gte=CODE, pk__lt=STORED, next_at__lt=clock.read(using) - RETIRED_AFTER)
    rows = schedules.rows_of(Schedule.objects.using(using).readable().filter(overdue))
    return [row.id for row in rows if not row.is_retired]


def retire(ids: Collection[str], *, using: str) -> list[str]:
    """Note that no code has these schedules, unless a worker has just dealt with one; return the others."""
    with writing(using):
        at = clock.read(using)
        rows = schedules.by_ids(ids, using=using).filter(next_at__lt=at - RETIRED_AFTER)
        mine = list(unlocked(rows, using=using).values_list("pk", flat=True))
        schedules.by_ids(mine, using=using).update(retired_at=at)
    return mine


def hand_over(former: Row, schedule_id: str, at: datetime, *, using: str) -> bool:
    """Let a schedule go on from the row of its former name, and retire that; return whether it could.

    The former row stays, so that a roll-back finds its pause and its override.
    """
    with writing(using), patience(schedules.PATIENCE, using):
        both = schedules.by_ids([former.id, schedule_id], using=using)
        rows = {row.id: row for row in schedules.rows_of(unlocked(both, using=using))}
        if rows.get(former.id) != former or len(rows) < both.count():
            return False
        heir = inherited(former, rows.get(schedule_id))._replace(id=schedule_id)
        schedules.overwrite([heir, former._replace(retired_at=at)], using=using)
    return True
