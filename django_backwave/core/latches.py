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


#: The ``if_failed`` value of a child that was requeued while its parent is still failed. The child waits for
#: the parent's success and is not cancelled again, so parent and child can be requeued in either order.
HOLD = "hold"

#: The ``if_failed`` value of a latch that only makes a key's newer job run after its older job.
#: See ``store/latches/generation_order.py``.
ORDER = "order"

#: The values of ``Job.latching``.
BLOCKING = 1  # children wait for this job
MUST_UNBLOCK = 2  # the job has ended, and some of its children's latches may still have to be opened

#: The prefix of the cause of a child that was cancelled by its parent's end.
AFTER_CAUSE = "after "

#: The value of ``Latch.ended_as`` if an operator has let the child run without waiting for the parent.
BY_HAND = -1

#: The ``parent_id`` of a latch whose parent was taken out of its batch. The latch keeps that parent's place.
DETACHED_PARENT = UUID(int=0)


class ParentsOrChildren(StrEnum):
    """Selects a job's parents or its children. The value is the latch column that holds their ids."""

    PARENTS = "parent_id"
    CHILDREN = "child_id"


class Parent(NamedTuple):
    """A job that another job waits for. ``queue`` and ``key`` help to find its outcome if it was pruned."""

    id: UUID
    queue: str | None = None
    key: str | None = None


class ParentInShard(Parent):
    """A parent together with the alias of its shard, taken from its result or handle, for the enqueue."""

    database: str

    def __reduce__(self) -> tuple[type[Parent], tuple[object, ...]]:
        """Pickle as a plain ``Parent``, so that no stored pickle names this class."""
        return Parent, tuple(self)


def with_shard(parent: Parent, database: str | None) -> Parent:
    """Return the parent together with its shard, if ``database`` is known."""
    if database is None:
        return parent
    located = ParentInShard(*parent)
    located.database = database
    return located


def other_shard_message(name: str, parent_id: UUID, there: str, here: str) -> str:
    """Return the error message for a child whose parent is in another shard."""
    return (
        f"{name} goes to {here!r}, and can't come after the job {parent_id} in another shard, {there!r}. "
        f"Enqueue it there with using(database={there!r}). Only if its rows are in {here!r}, let a job that "
        f"comes after the parent enqueue it with using(outbox={there!r}, database={here!r})."
    )


#: The values for new latches to one parent: the columns ``parent_id``, ``ended_as`` and ``fresh``.
type NewLatch = tuple[UUID, int | None, bool | None]


def opens_latch(if_failed: str, state: int) -> bool:
    """Whether a child with this ``if_failed`` option may stop waiting for a parent in this state."""
    return state == SUCCEEDED or (if_failed == IfFailed.RUN_ANYWAY and state in TERMINAL)


def cancels_child(if_failed: str, state: int) -> bool:
    """Whether a parent in this state cancels its child."""
    if if_failed == IfFailed.CANCEL:
        return state in TERMINAL and state != SUCCEEDED
    return if_failed == IfFailed.WAIT and state == CANCELLED


def if_failed_values_affected_by(state: int) -> list[str]:
    """Return the values of ``if_failed`` for which a parent in this state frees or cancels its child."""
    return [str(each) for each in (*IfFailed, HOLD) if opens_latch(each, state) or cancels_child(each, state)]
