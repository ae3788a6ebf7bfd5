"""Tells children of their parents' ends, in the open transaction, which must be READ COMMITTED.

Whoever opens a latch holds its child's lock, and looks for shut ones after that. So of two last parents the
second sees the first one's latch open. If it gets no lock it opens nothing, and stays in debt.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from django.db.models import F, Q
from django.db.models.expressions import Case, When

from django_backwave.core.latches import ARMED, OWED, concerned, opens
from django_backwave.core.states import READY, JobState
from django_backwave.models import Latch
from django_backwave.models.readable import Readable
from django_backwave.store import ends
from django_backwave.store.database import clock, notify
from django_backwave.store.database.failpoint import passing
from django_backwave.store.latches import rows

#: About this many latches are opened in one transaction.
SLICE = 250

#: The most slices of latches that are passed over because somebody has locked their children.
LOOKS = 40


class Told(NamedTuple):
    """How many latches were opened, and how many children that cancelled."""

    latches: int = 0
    cancelled: int = 0


def tell(job_ids: Collection[UUID], *, using: str, now: datetime | None = None) -> Told:
    """Pay the debts of those locked jobs that have any, as far as one slice goes."""
    states = dict(rows.jobs(job_ids, using).filter(latching=OWED).values_list("pk", "state"))
    if not states:
        return Told()
    due = Q()
    for state, ids in grouped(states.items()).items():
        due |= Q(parent_id__in=ids, ended_as=None, if_failed__in=concerned(state))
    told = open_latches(Latch.objects.using(using).filter(due), states, using=using, now=now)
    for flag, ids in grouped(flags(states, using).items()).items():
        if flag != OWED:
            rows.jobs(ids, using).update(latching=flag)
    return told


def flags(states: Mapping[UUID, int], using: str) -> dict[UUID, int | None]:
    """Return the ``latching`` that parents in these states should have.

    A failed parent stays armed while children wait for it, so a requeue need not look at them.
    """
    found: dict[UUID, int | None] = {}
    shut = rows.shut(using)
    for state, ids in grouped(states.items()).items():
        untold = rows.any_of(shut.filter(if_failed__in=concerned(state)), "parent_id")
        for pk, owes, holds in rows.jobs(ids, using).values_list(
            "pk", untold, rows.any_of(shut, "parent_id")
        ):
            found[pk] = OWED if owes else ARMED if holds else None
    return found


def open_latches(
    due: Readable[Latch], states: Mapping[UUID, int], *, gone: bool = False, using: str, now: datetime | None
) -> Told:
    """Open a slice of latches whose parents have these states, and free or cancel the children."""
    latches = _with_locked_children(due, using)
    if not latches:
        return Told()
    for state, pks in grouped((each.pk, states[each.parent_id]) for each in latches).items():
        Latch.objects.using(using).filter(pk__in=pks).update(ended_as=state, fresh=None)
    passing("tell: latches opened")
    at, cancelled = clock.read(using, now), 0
    doomed = {
        each.child_id: each.parent_id for each in latches if not opens(each.if_failed, states[each.parent_id])
    }
    for parent, ids in grouped(doomed.items()).items():
        cause = f"after {parent}, which " + ("is gone" if gone else f"was {JobState(states[parent]).label}")
        waiting = rows.jobs(ids, using).filter(rows.AFTER_OTHERS)
        cancelled += waiting.update(**ends.ended(JobState.CANCELLED, cause, at, using))
    _free({each.child_id for each in latches} - doomed.keys(), at, using)
    passing("tell: children freed")
    return Told(len(latches), cancelled)


class _Due(NamedTuple):
    pk: int
    parent_id: UUID
    child_id: UUID
    if_failed: str


def _with_locked_children(due: Readable[Latch], using: str) -> list[_Due]:
    """Lock a slice of the latches' children, and return their latches.

    Children that no longer wait count too: their latches must open, or they would hide the others.
    """
    mine: set[_Due] = set()
    due = due.only(*_Due._fields[1:]).readable()
    for start in range(0, LOOKS * SLICE, SLICE):
        page = list(map(_Due._make, due.values_list(*_Due._fields)[start : start + SLICE]))
        children = {each.child_id for each in page}
        # A child that neither locks nor exists was pruned by a release that knows no latches.
        held = rows.states(children - rows.lock_free(children, using).keys(), using)
        mine |= {each for each in page if each.child_id not in held}
        if len(page) < SLICE or len(mine) >= SLICE:
            break
    # A requeue or a "run now" may have changed a latch before the lock was ours.
    again = Latch.objects.using(using).filter(pk__in=[each.pk for each in mine])
    return sorted(
        mine
        & {
            _Due(*each)
            for *each, ended_as in again.values_list(*_Due._fields, "ended_as")
            if ended_as is None
        }
    )


def _free(child_ids: Collection[UUID], at: datetime, using: str) -> None:
    holding = rows.jobs(child_ids, using).values_list("pk", rows.any_of(rows.shut(using), "child_id"))
    free = rows.jobs([pk for pk, latch in holding if latch is None], using).filter(rows.AFTER_OTHERS)
    due_at = Case(When(due_at__lt=at, then=clock.instant(using, at)), default=F("due_at"))
    if free.update(state=READY, due_at=due_at):
        notify.wake({notify.ANYWHERE}, using=using)


def grouped[Item, Key](pairs: Iterable[tuple[Item, Key]]) -> dict[Key, list[Item]]:
    """Return the items of each key."""
    groups = defaultdict[Key, list[Item]](list)
    for item, key in pairs:
        groups[key].append(item)
    return groups
