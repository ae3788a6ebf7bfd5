"""Records the clicks in the admin, so that a form which is sent twice acts once.

A click is an ``Operation`` row, which is pruned after a day like the record of an enqueue. Its ``generation``
is null while the first request runs. After that it counts further rows, whose ``digest`` columns hold the
parts of the request's answer.
"""

from datetime import datetime
from itertools import batched
from typing import NamedTuple
from uuid import UUID

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.models import Action, Operation
from django_backwave.store.database import clock
from django_backwave.store.database.locking import lock_rows, write_transaction
from django_backwave.store.database.upsert import insert_new, upsert

#: The length of ``Operation.digest``.
_PART_LENGTH = 64


class Click(NamedTuple):
    """A recorded click. ``at`` is when its request began or, once there is an ``answer``, when it ended."""

    id: UUID
    at: datetime
    answer: str | None


def begin(click_id: UUID, *, using: str) -> Click | None:
    """Record a click and return None, or return the record of an earlier request for the same click.

    If the earlier request has not committed its record yet, this waits for that transaction.
    """
    while True:
        with write_transaction(using):
            at = clock.read(using)
            if insert_new([Operation(id=click_id, digest="click", recorded_at=at, deadline=at)], using):
                return None
            # Fall back to locking reads: above READ COMMITTED, plain ones may miss the other's commit.
            if click := _read(click_id, using, locks=False) or _read(click_id, using, locks=True):
                return click


def _read(click_id: UUID, using: str, *, locks: bool) -> Click | None:
    rows = lock_rows(Operation.objects.using(using), using=using) if locks else Operation.objects.using(using)
    row = rows.filter(pk=click_id).first()
    if row is None:
        return None
    part_ids = _part_ids(click_id, row.generation or 0)
    parts = dict(rows.filter(pk__in=part_ids).values_list("pk", "digest"))
    is_complete = part_ids and len(parts) == len(part_ids)
    return Click(
        click_id, to_utc(row.recorded_at), "".join(map(parts.__getitem__, part_ids)) if is_complete else None
    )


def finish(click_id: UUID, answer: str, *, using: str) -> None:
    """Store the answer of a click, which must be ASCII text."""
    parts = ["".join(each) for each in batched(answer, _PART_LENGTH)]
    with write_transaction(using):
        rows, at = Operation.objects.using(using), clock.read(using)
        rows.filter(pk=click_id).update(generation=len(parts), recorded_at=at)
        # An earlier press of the same button may have left parts, which ``forget`` doesn't delete.
        upsert(
            Operation,
            [
                Operation(id=part_id, digest=part, recorded_at=at, deadline=at)
                for part_id, part in zip(_part_ids(click_id, len(parts)), parts, strict=True)
            ],
            ["digest", "recorded_at", "deadline"],
            using=using,
        )


def forget(click_id: UUID, *, finished_at: datetime | None = None, using: str) -> None:
    """Let a click act again: an unfinished one, or with ``finished_at`` the one that has ended then."""
    rows = Operation.objects.using(using).filter(pk=click_id, generation__isnull=finished_at is None)
    with write_transaction(using):
        (rows.filter(recorded_at=finished_at) if finished_at else rows).delete()


def _part_ids(click_id: UUID, count: int) -> list[UUID]:
    return [UUID(int=click_id.int ^ number) for number in range(1, count + 1)]


def newest_action_id(*, using: str) -> int:
    """Return the id of the audit log's newest entry, or 0."""
    return Action.objects.using(using).order_by("-pk").values_list("pk", flat=True).first() or 0


def has_acted_since(action_id: int, username: str, *, using: str) -> bool:
    """Whether the audit log has a change by this user after an entry."""
    actions = Action.objects.using(using).filter(pk__gt=action_id, actor__startswith=username[:ACTOR_LENGTH])
    return actions.exclude(result="job exists").exists()
