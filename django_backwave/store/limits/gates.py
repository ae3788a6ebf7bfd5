"""A worker's writes to the rows of limits and places, besides starting jobs."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from django.db import OperationalError
from django.db.models import Case, F, Q, QuerySet, When

from django_backwave.core.bounds import LAST_COUNT, LONGEST_PERIOD, STEP_BACK
from django_backwave.core.gate_rotation import Turn
from django_backwave.core.limits import LimitRow, PlaceRow, fence_at, lane_of
from django_backwave.core.states import RUNNING
from django_backwave.core.work import Claimed
from django_backwave.models import Limit, Place
from django_backwave.store.database import clock
from django_backwave.store.database.errors import lock_timed_out, lost_deadlock
from django_backwave.store.database.locking import lock_wait, skip_locked, writing

#: Seconds that a worker waits for a limit's row, which an operator's transaction may hold.
LOCK_WAIT = 0.5

#: A place that has been unused for this long is deleted.
KEEP = 24 * 3600.0

#: The most rows of each table that one prune deletes.
SLICE = 500


def under(name: str, column: str) -> Q:
    """Return the condition that a column names a limit or one of its lanes."""
    return Q(**{column: name}) | Q(**{f"{column}__gte": lane_of(name), f"{column}__lt": f"{name}0"})


@contextmanager
def unless_locked(using: str) -> Iterator[None]:
    """Open a transaction that silently rolls back after a short lock wait, so that the poller isn't held up.

    If the transaction can't even begin, as on a locked SQLite, the error is raised, and the poller retries.
    """
    begun = False
    try:
        with writing(using), lock_wait(LOCK_WAIT, using):
            begun = True
            yield
    except OperationalError as error:
        if not (begun and (lock_timed_out(error) or lost_deadlock(error))):
            raise


def add(tenants: Collection[LimitRow], places: Collection[PlaceRow], *, using: str) -> None:
    """Insert the rows of tenants and places that are needed for the first time."""
    if tenants or places:
        with unless_locked(using):
            lanes = [Limit(each.key, spent_at=each.spent_at) for each in sorted(tenants)]
            Limit.objects.using(using).bulk_create(lanes, ignore_conflicts=True)
            rows = [Place(each.id, each.gate, each.number, fence=each.fence) for each in sorted(places)]
            Place.objects.using(using).bulk_create(rows, ignore_conflicts=True)


def close(gates: Iterable[tuple[str, float]], *, using: str, now: datetime | None = None) -> None:
    """Close each gate for the given seconds. A gate that is already closed for longer stays so."""
    for key, seconds in dict(sorted(gates)).items():
        limits, at = Limit.objects.using(using), clock.read(using, now)
        if "/" in key and not limits.filter(pk=key).exists():
            add([LimitRow(key, at)], [], using=using)
        with unless_locked(using):
            until = clock.after(at, seconds)
            # ``store/maintenance/clock_rewind.py`` uses ``spent_at`` to detect that the clock was ahead when
            # the gate closed. So set ``spent_at`` if no pace depends on it, or if it lies in the future.
            is_free = Q(spent=0) | Q(spent_at__gt=clock.after(at, STEP_BACK))
            spent_at = Case(When(is_free, then=clock.instant(using, now)), default=F("spent_at"))
            limits.filter(pk=key).exclude(closed_until__gte=until).update(
                closed_until=until, spent_at=spent_at
            )


def pass_turn(seen: LimitRow, turn: Turn, *, using: str) -> None:
    """Write which queue has the turn, unless the row is locked or another worker was faster."""
    _write_if(seen.key, Q(turn_since=seen.turn_since, turn_until=seen.turn_until), turn._asdict(), using)


def give_back(unrun: Iterable[Claimed], *, using: str) -> None:
    """Refund the starts of jobs whose handlers were never called. A pace may allow only one start per day.

    A pace that has counted another start since gets no refund, or the next start could follow too soon.
    """
    for (key, takes), count in sorted(Counter(pace for job in unrun for pace in job.paces).items()):
        _write_if(key, Q(takes=takes), {"spent": F("spent") - count, "takes": takes % LAST_COUNT + 1}, using)


def _write_if(key: str, unchanged: Q, values: dict[str, Any], using: str) -> None:
    row = Limit.objects.using(using).filter(pk=key)
    with writing(using):
        if list(skip_locked(row.filter(unchanged), using=using).values_list("pk")):
            row.update(**values)


def prune(*, using: str, now: datetime | None = None) -> int:
    """Delete a batch of long-unused place rows and lane rows, and return how many."""
    at = clock.read(using, now)
    places = Place.objects.using(using).readable().filter(fence__lt=fence_at(clock.after(at, -KEEP)))
    free = places.alias(state=Place.holder_state()).filter(Q(state=None) | ~Q(state=RUNNING))
    lanes = Limit.objects.using(using).readable().filter(pk__contains="/", set_at_once=None, set_starts=None)
    idle = lanes.filter(spent_at__lt=clock.after(at, -LONGEST_PERIOD)).exclude(closed_until__gt=at)
    return _delete(free, places, using) + _delete(idle, idle, using)


def _delete(found: QuerySet[Any], still: QuerySet[Any], using: str) -> int:
    """Delete a batch of the rows in ``found``, except rows that are locked or no longer match ``still``."""
    if ids := list(found.values_list("pk", flat=True)[:SLICE]):
        with unless_locked(using):
            ids = list(skip_locked(still.filter(pk__in=ids), using=using).values_list("pk", flat=True))
            return still.filter(pk__in=ids).delete()[0]
    return 0
