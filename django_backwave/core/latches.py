"""Decides what a parent's end means for a job that comes after it (G14).

Each pair of parent and child has one latch. A child is free when none of its latches is shut, so there is no
counter that could drift.
"""

from enum import StrEnum
from typing import NamedTuple
from uuid import UUID

from django_backwave.core.states import CANCELLED, SUCCEEDED, TERMINAL


class IfFailed(StrEnum):
    """What becomes of a child whose parent does not succeed."""

    WAIT = "wait"
    CANCEL = "cancel"
    RUN_ANYWAY = "run_anyway"


#: Replaces ``if_failed`` when a child is requeued before its failed parent. Only a success opens such a
#: latch and no end cancels its child, so the order of requeues does not matter.
HOLD = "hold"

#: The ``if_failed`` that marks a pair as two generations of a key: see ``store/latches/generation_order.py``.
ORDER = "order"

#: The values of ``Job.latching``. BLOCKING: children wait for this job. MUST_UNBLOCK: it has ended, and some
#: of their latches may still have to be opened.
BLOCKING, MUST_UNBLOCK = 1, 2

#: How the cause of a child begins that a parent's end has cancelled.
AFTER_CAUSE = "after "

#: ``Latch.ended_as`` of a latch that an operator has opened.
BY_HAND = -1


class Side(StrEnum):
    """Which relatives of a job; the value is the latch's column with their ids."""

    PARENTS = "parent_id"
    CHILDREN = "child_id"


class Parent(NamedTuple):
    """A job to wait for. Its key, if known, says how it ended after it has been pruned."""

    id: UUID
    queue: str | None = None
    key: str | None = None


class ParentInShard(Parent):
    """A parent whose result or handle has told its shard. Only the enqueue needs that, so it isn't stored."""

    database: str

    def __reduce__(self) -> tuple[type[Parent], tuple[object, ...]]:
        """Pickle a plain parent, which the release before can load."""
        return Parent, tuple(self)


def placed(parent: Parent, database: str | None) -> Parent:
    """Return a parent that tells its shard, if that is known."""
    if database is None:
        return parent
    told = ParentInShard(*parent)
    told.database = database
    return told


def in_another_shard(name: str, parent_id: UUID, there: str, here: str) -> str:
    """Return why a child can't be enqueued."""
    return (
        f"{name} goes to {here!r}, and can't come after the job {parent_id} in another shard, {there!r}. "
        f"Enqueue it there with using(database={there!r}). Only if its rows are in {here!r}, let a job that "
        f"comes after the parent enqueue it with using(outbox={there!r}, database={here!r})."
    )


#: A parent's id, with ``ended_as`` and ``fresh`` of its new latches.
type NewLatch = tuple[UUID, int | None, bool | None]


def opens(if_failed: str, state: int) -> bool:
    """Whether a parent in this state lets its child go."""
    return state == SUCCEEDED or (if_failed == IfFailed.RUN_ANYWAY and state in TERMINAL)


def cancels(if_failed: str, state: int) -> bool:
    """Whether a parent in this state cancels its child."""
    if if_failed == IfFailed.CANCEL:
        return state in TERMINAL and state != SUCCEEDED
    return if_failed == IfFailed.WAIT and state == CANCELLED


def concerned(state: int) -> list[str]:
    """Return the values of ``if_failed`` for which a parent in this state frees or cancels its child."""
    return [str(each) for each in (*IfFailed, HOLD) if opens(each, state) or cancels(each, state)]
