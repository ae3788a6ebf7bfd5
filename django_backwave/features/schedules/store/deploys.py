"""Updates the rows of declared schedules after a deploy has removed a schedule, or renamed its job."""

from collections.abc import Collection
from datetime import datetime

from django.db.models import Q

from django_backwave.core.tally import Span, minute_of
from django_backwave.features.schedules.decide import (
    CODE_PREFIX,
    RETIRED_AFTER,
    STORED_PREFIX,
    ScheduleRow,
    inherit_from_former_row,
)
from django_backwave.features.schedules.store import enqueue as schedules
from django_backwave.models import Schedule, Tally
from django_backwave.store.database import clock
from django_backwave.store.database.locking import limit_lock_wait, skip_locked, write_transaction


def overdue_declared_ids(*, using: str) -> list[str]:
    """Return the ids of the declared schedules that are not retired, but are long overdue."""
    overdue = Q(pk__gte=CODE_PREFIX, pk__lt=STORED_PREFIX, next_at__lt=clock.read(using) - RETIRED_AFTER)
    rows = schedules.read_rows(Schedule.objects.using(using).readable().filter(overdue))
    return [row.id for row in rows if not row.is_retired]


def workers_ran_recently(*, using: str) -> bool:
    """Whether workers ended any attempt 11 to 50 minutes ago, which shows that there was no long outage."""
    minute = minute_of(clock.read(using))
    rows = Tally.objects.using(using).filter(span__in=(Span.FRESH, Span.MINUTE))
    return rows.filter(minute__range=(minute - 50, minute - 11)).exists()


def retire(ids: Collection[str], *, using: str) -> list[str]:
    """Retire these schedules, except any that a worker has just processed. Return the retired ids."""
    with write_transaction(using):
        at = clock.read(using)
        rows = schedules.by_ids(ids, using=using).filter(next_at__lt=at - RETIRED_AFTER)
        locked = list(skip_locked(rows, using=using).values_list("pk", flat=True))
        schedules.by_ids(locked, using=using).update(retired_at=at)
    return locked


def find_row_of_former_name(
    current: ScheduleRow | None, former_ids: Collection[str], *, using: str
) -> ScheduleRow | None:
    """Return the row under which a renamed schedule last ran; None if it last ran under its current name.

    This is the row of a former name. After a rolled-back deploy, it is the row of the newer name instead.
    """
    if current and current.has_moved:
        later, seen = current, {current.id}
        while later.has_moved and later.moved_to and later.moved_to not in seen:
            seen.add(later.moved_to)
            later = next(iter(schedules.read_rows(schedules.by_ids([later.moved_to], using=using))), later)
        if not later.has_moved:
            return later
    rows = schedules.read_rows(schedules.by_ids(former_ids, using=using))
    left = [row for row in rows if current is None or not row.is_retired]
    return max(left, key=lambda row: (not row.has_moved, row.done_until), default=None)


def take_over_former_row(former: ScheduleRow, schedule_id: str, at: datetime, *, using: str) -> bool:
    """Continue a renamed schedule from its former row, and retire that row. Return whether that worked.

    The retired row's ``moved_to`` points to the new row, so that the old code can find it after a rollback.
    """
    with write_transaction(using), limit_lock_wait(schedules.LOCK_WAIT_SECONDS, using):
        both = schedules.by_ids([former.id, schedule_id], using=using)
        rows = {row.id: row for row in schedules.read_rows(skip_locked(both, using=using))}
        if rows.get(former.id) != former or len(rows) < both.count():
            return False
        successor = inherit_from_former_row(former, rows.get(schedule_id))._replace(
            id=schedule_id, moved_to=None
        )
        retired_at = max(at, former.last_change)
        schedules.overwrite_rows(
            [successor, former._replace(retired_at=retired_at, moved_to=schedule_id)], using=using
        )
    return True
