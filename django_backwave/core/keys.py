"""Decides whether an enqueue with a key makes, returns or replaces a job, or is refused.

A queue and a key name logical work. Each run of it is a generation, 1, 2, 3 …, and a job of its own.
"""

from datetime import UTC, datetime, timedelta
from enum import Enum, StrEnum
from typing import Any, NamedTuple
from uuid import UUID

_DAY = timedelta(days=1)

#: If the clock has gone back by more than this, a key forgets what happened at the wrong time.
FAR_BACK = timedelta(hours=1)

#: A time that the clocks skip comes at most this long after their jump.
_LONGEST_JUMP = timedelta(hours=2)


class OnConflict(StrEnum):
    """How to treat a generation whose window is not over."""

    RETURN = "return"  # that generation, untouched
    NEW_GENERATION = "new_generation"  # another run, once that one is settled
    REJECT = "reject"
    REPLACE = "replace"  # that generation with the new work, as long as it has never started


class Window(StrEnum):
    """Until when a key leads to the generation that exists, if not for a number of seconds."""

    FOREVER = "forever"
    UNLESS_FAILED = "unless_failed"  # forever, unless the newest generation has ended without a success
    UNFINISHED = "unfinished"  # until no generation is unfinished
    PENDING = "pending"  # until the newest has started


#: The windows that a success keeps open for good.
LASTING = (Window.FOREVER, Window.UNLESS_FAILED)


class Standing(Enum):
    """How far a generation has come."""

    PENDING = "pending"  # it waits, and no attempt of it has ever started
    STARTED = "started"  # it is unfinished; a claim counts as a start
    SETTLED = "settled"  # it is finished, or its row is gone


class Call(NamedTuple):
    """When an enqueue was made that comes through an outbox, perhaps after a later one.

    ``at`` is by the outbox's clock, and the id orders those of one instant. ``here`` is the same instant by
    the clock of the jobs' database. ``until``: no earlier enqueue can arrive after that.
    """

    at: datetime
    id: UUID
    here: datetime
    until: datetime


#: For each part of a key's owner, the alias to which the routers write its row, or None if they don't say.
type WriteAliases = tuple[str | None, ...]


class Intent(NamedTuple):
    """An enqueue's key and its options. ``names``: the task's job name and aliases.

    ``occurrence``: of the schedule that enqueues, in its zone. ``owner``: the model and database of each row
    that the key is made of, as in ``shop.Order@eu,,shop.Item``. ``write_aliases``: where the routers write
    these rows; empty if they say nothing. ``drops_expiry``: a replacement does not inherit the expiry of the
    job that it replaces. No job stores these, or ``call``.
    """

    key: str
    on_conflict: OnConflict
    window: Window | float
    names: frozenset[str]
    occurrence: datetime | None = None
    call: Call | None = None
    owner: str | None = None
    write_aliases: WriteAliases = ()
    drops_expiry: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the fields that every release has."""
        return Intent, self[:4]


class Current(NamedTuple):
    """The generation that a key leads to: the newest unfinished one, else the newest.

    ``newest``: how far the newest generation has come; ``age``: seconds since its enqueue; ``occurrence``:
    for which a schedule made it. ``overtaken``: an enqueue that was made after this one has written its work.
    ``failed``: the newest generation is known to have ended without its work being done.
    """

    name: str
    standing: Standing
    newest: Standing
    age: float
    occurrence: datetime | None = None
    overtaken: bool = False
    failed: bool = False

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
    if current is not None and current.overtaken and current.name in intent.names:
        return Admission.RETURN
    if current is None or is_over(intent, current):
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


def is_over(intent: Intent, current: Current) -> bool:
    """Whether an enqueue finds the key's window over."""
    match window := intent.window:
        case Window.FOREVER:
            return False
        case Window.UNLESS_FAILED:
            return current.failed and not current.is_unfinished
        case Window.UNFINISHED:
            return not current.is_unfinished
        case Window.PENDING:
            return current.newest is not Standing.PENDING
    if intent.occurrence and current.occurrence:  # how late a worker came to either must not matter
        return _is_apart(current.occurrence, intent.occurrence, timedelta(seconds=window))
    return current.age >= window


def rewound(enqueued_at: datetime, window: float, now: datetime) -> datetime:
    """Return when a window counts as begun whose generation was enqueued in the future.

    Its true age is unknown, so it begins anew, and no duplicate gets through. But if the clock was ahead by
    more than ``FAR_BACK`` and the window together, the window counts as over, so that no new work is lost.
    """
    is_far = (enqueued_at - now - FAR_BACK).total_seconds() > window
    return now - FAR_BACK - timedelta(seconds=window) if is_far else now


def _is_apart(earlier: datetime, later: datetime, window: timedelta) -> bool:
    """Whether a window fits between two occurrences. One of days does not miss an hour that clocks skip."""
    before = (earlier - _LONGEST_JUMP).astimezone(later.tzinfo)
    skipped = (later.utcoffset() or timedelta()) - (before.utcoffset() or timedelta())
    if window >= _DAY and skipped > timedelta():
        window -= skipped
    return later.astimezone(UTC) - earlier >= window
