"""Decides whether an enqueue with a key creates, returns or replaces a job, or is refused.

A queue and a key identify a unit of work. Each run of that work is a generation (1, 2, 3 …) with its own job.
"""

from datetime import UTC, datetime, timedelta
from enum import Enum, StrEnum
from typing import Any, NamedTuple
from uuid import UUID

_DAY = timedelta(days=1)

#: If the clock has gone back by more than this, a key ignores the timestamps written while it was ahead.
LARGE_CLOCK_REWIND = timedelta(hours=1)

#: A local time that daylight saving time skips is at most this long after the clock change.
_LONGEST_JUMP = timedelta(hours=2)


class OnConflict(StrEnum):
    """What an enqueue does if the key's window is not over."""

    RETURN = "return"  # return the existing generation unchanged
    NEW_GENERATION = "new_generation"  # create another generation, if the existing one has finished
    REJECT = "reject"
    REPLACE = "replace"  # give the existing generation the new arguments, if it has never started


class Window(StrEnum):
    """How long a key stays unique, where that is not given as a number of seconds."""

    FOREVER = "forever"
    UNLESS_FAILED = "unless_failed"  # forever, unless the newest generation has ended without a success
    UNFINISHED = "unfinished"  # until no generation is unfinished
    PENDING = "pending"  # until the newest has started


#: The windows that never end once a generation has succeeded.
PERMANENT_WINDOWS = (Window.FOREVER, Window.UNLESS_FAILED)


class GenerationStage(Enum):
    """How far a generation has progressed."""

    PENDING = "pending"  # the job waits, and has never started
    STARTED = "started"  # the job has started and is unfinished; a claim counts as a start
    SETTLED = "settled"  # the job has finished, or its row is gone


class OutboxCall(NamedTuple):
    """The time of an enqueue that comes through an outbox, and may therefore arrive after a later one."""

    at: datetime  # when the enqueue was called, by the outbox's clock
    id: UUID  # orders the calls that have the same timestamp
    here: datetime  # the same moment by the clock of the jobs' database
    until: datetime  # no earlier enqueue can arrive after this


#: For each part of a key's owner, the alias to which the routers write its row, or None if they don't say.
type WriteAliases = tuple[str | None, ...]


class Intent(NamedTuple):
    """An enqueue's key and the key's options.

    - ``names``: the task's job name and aliases.
    - ``occurrence``: the occurrence of the schedule that enqueues, in the schedule's time zone.
    - ``owner``: the model and database of each row that the key is made of: ``shop.Order@eu,,shop.Item``.
    - ``write_aliases``: where the routers write those rows; empty if the routers don't say.
    - ``drops_expiry``: a replacement does not inherit the expiry of the job that it replaces.

    No job stores these values, or ``call``.
    """

    key: str
    on_conflict: OnConflict
    window: Window | float
    names: frozenset[str]
    occurrence: datetime | None = None
    call: OutboxCall | None = None
    owner: str | None = None
    write_aliases: WriteAliases = ()
    drops_expiry: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the fields that every release has."""
        return Intent, self[:4]


class CurrentGeneration(NamedTuple):
    """The generation that a key refers to: the newest unfinished one, or else the newest."""

    name: str
    standing: GenerationStage
    newest: GenerationStage  # the stage of the newest generation
    age: float  # seconds since the newest generation was enqueued
    occurrence: datetime | None = None  # the occurrence for which a schedule enqueued the newest generation
    overtaken: bool = False  # an enqueue that was called after this one has already been written
    failed: bool = False  # the newest generation is known to have ended without doing its work

    @property
    def is_unfinished(self) -> bool:
        """Whether any generation of the key is unfinished."""
        return self.standing is not GenerationStage.SETTLED


class Admission(Enum):
    """The decision about an enqueue with a key."""

    NEW = "new"
    RETURN = "return"
    REPLACE = "replace"
    DUPLICATE = "duplicate"  # refused: there is a generation
    BUSY = "busy"  # refused: there is a generation that is unfinished
    TAKEN = "taken"  # refused: the key belongs to another job name
    UNLATCHED = "unlatched"  # refused: the generation does not wait for the parents given


def decide_admission(intent: Intent, current: CurrentGeneration | None) -> Admission:
    """Return what to do with an enqueue. ``current`` is None if the key has no generation yet."""
    if current is not None and current.overtaken and current.name in intent.names:
        return Admission.RETURN
    if current is None or is_window_over(intent, current):
        return Admission.NEW
    if current.name not in intent.names:
        return Admission.TAKEN
    match intent.on_conflict:
        case OnConflict.RETURN:
            return Admission.RETURN
        case OnConflict.NEW_GENERATION if not current.is_unfinished:
            return Admission.NEW
        case OnConflict.REPLACE if current.standing is GenerationStage.PENDING:
            return Admission.REPLACE
        case OnConflict.REJECT:
            return Admission.DUPLICATE
    return Admission.BUSY if current.is_unfinished else Admission.DUPLICATE


def is_window_over(intent: Intent, current: CurrentGeneration) -> bool:
    """Whether the key's window has ended by the time of this enqueue."""
    match window := intent.window:
        case Window.FOREVER:
            return False
        case Window.UNLESS_FAILED:
            return current.failed and not current.is_unfinished
        case Window.UNFINISHED:
            return not current.is_unfinished
        case Window.PENDING:
            return current.newest is not GenerationStage.PENDING
    if intent.occurrence and current.occurrence:  # compare occurrences, as workers may enqueue either late
        return _is_window_apart(current.occurrence, intent.occurrence, timedelta(seconds=window))
    return current.age >= window


def rewound_window_start(enqueued_at: datetime, window: float, now: datetime) -> datetime:
    """Return the corrected start of a window whose generation has an enqueue time in the future.

    The true age is unknown, so the window restarts now, and no duplicate gets through. But if the clock was
    ahead by more than ``LARGE_CLOCK_REWIND`` plus the window, the window counts as over, so that no new work
    is lost.
    """
    is_far = (enqueued_at - now - LARGE_CLOCK_REWIND).total_seconds() > window
    return now - LARGE_CLOCK_REWIND - timedelta(seconds=window) if is_far else now


def _is_window_apart(earlier: datetime, later: datetime, window: timedelta) -> bool:
    """Whether a window fits between two occurrences. A window of days allows for an hour skipped by DST."""
    before = (earlier - _LONGEST_JUMP).astimezone(later.tzinfo)
    skipped = (later.utcoffset() or timedelta()) - (before.utcoffset() or timedelta())
    if window >= _DAY and skipped > timedelta():
        window -= skipped
    return later.astimezone(UTC) - earlier >= window
