"""Decides whether an enqueue with a key makes, returns or replaces a job, or is refused.

A queue and a key name logical work. Each run of it is a generation, 1, 2, 3 …, and a job of its own.
"""

from enum import Enum, StrEnum
from typing import NamedTuple


class OnConflict(StrEnum):
    """How to treat a generation whose window is not over."""

    RETURN = "return"  # that generation, untouched
    NEW_GENERATION = "new_generation"  # another run, once that one is settled
    REJECT = "reject"
    REPLACE = "replace"  # that generation with the new work, as long as it has never started


class Window(StrEnum):
    """Until when a key leads to the generation that exists, if not for a number of seconds."""

    FOREVER = "forever"
    UNFINISHED = "unfinished"  # until no generation is unfinished
    PENDING = "pending"  # until the newest has started


class Standing(Enum):
    """How far a generation has come."""

    PENDING = "pending"  # it waits, and no attempt of it has ever started
    STARTED = "started"  # it is unfinished; a claim counts as a start
    SETTLED = "settled"  # it is finished, or its row is gone


class Intent(NamedTuple):
    """An enqueue's key and its options. ``names``: the task's job name and aliases."""

    key: str
    on_conflict: OnConflict
    window: Window | float
    names: frozenset[str]


class Current(NamedTuple):
    """The generation that a key leads to: the newest unfinished one, else the newest.

    ``newest``: how far the newest generation has come; ``age``: seconds since its enqueue.
    """

    name: str
    standing: Standing
    newest: Standing
    age: float

    @property
    def is_unfinished(self) -> bool:
        """Whether some generation has not been settled."""
        return self.standing is not Standing.SETTLED


class Admission(Enum):
    """The decision about an enqueue with a key."""

    NEW = "new"
    RETURN = "return"
    REPLACE = "replace"
    DUPLICATE = "duplicate"  # refused: there is a generation
    BUSY = "busy"  # refused: there is a generation that is unfinished
    TAKEN = "taken"  # refused: the key belongs to another job name
    UNLATCHED = "unlatched"  # refused: the generation does not wait for the parents given


def decide(intent: Intent, current: Current | None) -> Admission:
    """Return what becomes of an enqueue; ``current`` is None where the key has no generation yet."""
    if current is None or _is_over(intent.window, current):
        return Admission.NEW
    if current.name not in intent.names:
        return Admission.TAKEN
    match intent.on_conflict:
        case OnConflict.RETURN:
            return Admission.RETURN
        case OnConflict.NEW_GENERATION if not current.is_unfinished:
            return Admission.NEW
        case OnConflict.REPLACE if current.standing is Standing.PENDING:
            return Admission.REPLACE
        case OnConflict.REJECT:
            return Admission.DUPLICATE
    return Admission.BUSY if current.is_unfinished else Admission.DUPLICATE


def _is_over(window: Window | float, current: Current) -> bool:
    match window:
        case Window.FOREVER:
            return False
        case Window.UNFINISHED:
            return not current.is_unfinished
        case Window.PENDING:
            return current.newest is not Standing.PENDING
    return current.age >= window
