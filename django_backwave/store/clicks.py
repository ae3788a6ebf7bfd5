"""Records the clicks in the admin, so that a form which is sent twice acts once.

A click is an ``Operation`` row, which is pruned after a day like the record of an enqueue. Its ``generation``
is null while a request runs, and 0 while the click may act. Otherwise it counts further rows, whose
``digest`` columns hold the parts of the request's answer.
"""

from datetime import datetime
from itertools import batched
from typing import NamedTuple
from uuid import UUID

from django.db.models import QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.models import Action, Operation
from django_backwave.store.database import clock
from django_backwave.store.database.locking import lock_rows, write_transaction
from django_backwave.store.database.upsert import upsert

#: The length of ``Operation.digest``.
_PART_LENGTH = 64

#: The most audit entries that are read to find out what has been changed.
_MAX_COMPARED_ACTIONS = 10_000


class Click(NamedTuple):
    """A recorded click. ``at`` is when its request began or, once there is an ``answer``, when it ended."""

    at: datetime
    answer: str | None


def begin(click_id: UUID, *, using: str) -> Click | None:
    """Record a click and return None, or return the record of an earlier request for the same click.

    If the earlier request has not committed its record yet, this waits for that transaction. It needs every
    privilege that ``finish`` and ``forget`` need, so no click begins that could not end.
    """
    with write_transaction(using):
        rows, at = Operation.objects.using(using), clock.read(using)
        new = Operation(id=click_id, digest="click", generation=0, recorded_at=at, deadline=at)
        upsert(Operation, [new], ["deadline"], using=using)
        if rows.filter(pk=click_id, generation=0).update(generation=None, recorded_at=at):
            return None
        # Above READ COMMITTED, only locking reads see the other's commit. Read each row on its own, because
        # for a list of ids MySQL may scan, and so lock, the whole table.
        locked = lock_rows(rows, using=using)
        row = locked.get(pk=click_id)
        parts = [locked.filter(pk=part_id).first() for part_id in _part_ids(click_id, row.generation or 0)]
    answer = "".join(part.digest for part in parts if part) if parts and all(parts) else None
    return Click(to_utc(row.recorded_at), answer)


def finish(click_id: UUID, answer: str, *, using: str) -> None:
    """Store the answer of a click, which must be ASCII text."""
    parts = ["".join(each) for each in batched(answer, _PART_LENGTH)]
    with write_transaction(using):
        rows, at = Operation.objects.using(using), clock.read(using)
        rows.filter(pk=click_id).update(generation=len(parts), recorded_at=at)
        # An earlier press of the same button may have left parts.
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
        (rows.filter(recorded_at=finished_at) if finished_at else rows).update(generation=0)


def _part_ids(click_id: UUID, count: int) -> list[UUID]:
    return [UUID(int=click_id.int ^ number) for number in range(1, count + 1)]


def newest_action_id(*, using: str) -> int:
    """Return the id of the audit log's newest entry, or 0."""
    return Action.objects.using(using).order_by("-pk").values_list("pk", flat=True).first() or 0


def has_acted_since(action_id: int, username: str, *, using: str) -> bool:
    """Whether the audit log has a change by this user after an entry."""
    return _changes_by(username, using).filter(pk__gt=action_id).exists()


def is_changed_again(username: str, *, after_id: int, until_id: int, using: str) -> bool:
    """Whether something that a user has changed in a range of the audit log has a later entry too."""
    own = _changes_by(username, using).filter(pk__gt=after_id, pk__lte=until_id)
    later = Action.objects.using(using).filter(pk__gt=until_id)
    return not _targets_of(own).isdisjoint(_targets_of(later))


def _changes_by(username: str, using: str) -> QuerySet[Action]:
    actions = Action.objects.using(using).filter(actor__startswith=f"{username} (id "[:ACTOR_LENGTH])
    return actions.exclude(result="job exists")


def _targets_of(actions: QuerySet[Action]) -> set[object]:
    """Return the jobs, queues, job names, limits and schedules that audit entries are about."""
    rows = actions.order_by("pk").values_list("job_id", "queue", "name", "schedule")[:_MAX_COMPARED_ACTIONS]
    return {job_id or tuple(names) for job_id, *names in rows}
