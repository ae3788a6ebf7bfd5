"""Decides which occurrences a schedule owes (G13). All instants are aware and in UTC."""

from abc import ABC, abstractmethod
from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple, Self
from uuid import UUID

#: An id is one of these and a name, so a stored schedule can never replace a declared one.
CODE, STORED = "code:", "stored:"

#: An occurrence that has waited this long is late, and counts as missed.
LATE = timedelta(minutes=1)

#: A rule whose occurrence nobody takes for this long belongs to code that no longer runs.
ABANDONED = LATE / 2

#: A clock that goes back by more than this was wrong, or is wrong now.
CLOCK_ERROR = timedelta(days=1)

#: The shortest and the longest wait after a failure.
FIRST_RETRY, LAST_RETRY = timedelta(seconds=5), timedelta(minutes=5)

#: The ``next_at`` of a paused schedule. Unlike NULL it sorts last on every database.
NEVER = datetime(9999, 1, 1, tzinfo=UTC)

TICK = timedelta(microseconds=1)


class Rule(ABC):
    """Says when a schedule comes due. ``when`` is the rule without its zone; ``text`` is what rows store."""

    when: str
    zone: tzinfo
    text: str

    @abstractmethod
    def after(self, instant: datetime) -> datetime:
        """Return the first occurrence after an instant."""

    @abstractmethod
    def before(self, instant: datetime) -> datetime:
        """Return the last occurrence before an instant."""

    @abstractmethod
    def explain(self) -> str:
        """Return the rule in English."""

    def upcoming(self, instant: datetime, count: int) -> list[datetime]:
        """Return the next occurrences, in the rule's zone."""
        return [(instant := self.after(instant)).astimezone(self.zone) for _ in range(count)]

    def owed(self, start: datetime, at: datetime, catch_up: int) -> list[datetime]:
        """Return the occurrences after ``start`` and up to ``at``, oldest first.

        If the oldest is late, there was an outage, and only the latest ``catch_up`` count.
        """
        oldest = self.after(start)
        if oldest > at:
            return []
        found = [self.before(at + TICK)]
        while found[-1] > oldest and (len(found) < catch_up or at - oldest < LATE):
            found.append(self.before(found[-1]))
        return found[::-1]


class Row(NamedTuple):
    """A schedule's row as it was read. ``models/schedule.py`` describes the columns."""

    id: str
    rule: str
    since: datetime
    done_until: datetime
    next_at: datetime
    override: str | None = None
    last_at: datetime | None = None
    job_id: UUID | None = None
    rewound_from: datetime | None = None
    failed_at: datetime | None = None
    error: str | None = None
    paused_at: datetime | None = None
    paused_by: str = ""
    changed_at: datetime | None = None
    changed_by: str = ""
    job_name: str | None = None
    call: str | None = None
    overlap: bool = False
    catch_up: int = 1

    @classmethod
    def new(cls, id: str, rule: Rule, at: datetime) -> Self:
        """Return the row of a schedule that counts from now."""
        return cls(id, rule.text, since=at, done_until=at, next_at=rule.after(at))

    @property
    def name(self) -> str:
        """The id without its prefix."""
        return self.id.partition(":")[2]

    @property
    def is_stored(self) -> bool:
        """Whether the row defines the schedule. Otherwise code does."""
        return self.id.startswith(STORED)

    @property
    def in_force(self) -> str:
        """The text of the rule that applies."""
        return self.override or self.rule

    def restarted(self, rule: Rule, at: datetime) -> Self:
        """Return the row after a resume or a new time: nothing before it is made up for."""
        done = max(self.done_until, at)
        return self._replace(done_until=done, next_at=rule.after(done), failed_at=None, error=None)

    def failed(self, error: str, at: datetime) -> Self:
        """Return the row after a failed enqueue. It waits as long as it has been failing."""
        since = self.failed_at or at
        wait = min(max(at - since, FIRST_RETRY), LAST_RETRY)
        return self._replace(failed_at=since, error=error, next_at=at + wait)


class Declared(NamedTuple):
    """The rule in a worker's own code. ``seen_at``: that worker's last successful look, if any."""

    rule: Rule
    seen_at: datetime | None


def advance(
    row: Row, in_force: Rule, own: Declared | None, *, catch_up: int, at: datetime
) -> tuple[list[datetime], Row]:
    """Return the occurrences to enqueue, and the row to commit with them.

    During a deploy each version of the code follows its own rule. They share ``done_until``, so no instant
    gets two jobs.
    """
    rule, start = _owing(row, in_force, own)
    if row.rewound_from and row.rewound_from <= at:
        start = max(start, row.rewound_from)  # the clock is right again
    owed = [] if row.paused_at else rule.owed(start, at, catch_up)
    if owed:
        row = row._replace(done_until=owed[-1], last_at=owed[-1], failed_at=None, error=None)
    if own and own.rule.text != row.rule and (own.seen_at is None or at - row.next_at >= ABANDONED):
        row = row._replace(rule=own.rule.text, since=at)
    if own and not row.override:
        if own.rule.text != row.rule:
            return owed, row  # next_at belongs to the other version
        rule = own.rule
    next_at = NEVER if row.paused_at else rule.after(max(at, row.done_until))
    return owed, row._replace(next_at=next_at, failed_at=None, error=None)


def _owing(row: Row, in_force: Rule, own: Declared | None) -> tuple[Rule, datetime]:
    """Return the rule whose occurrences are owed, and the instant after which they are."""
    if own is None or row.override:
        return in_force, row.done_until
    if own.seen_at is None:
        # The stored rule first, even if ours is another: a deploy that moves a time must not lose the day.
        return in_force, max(row.done_until, row.since)
    known = min(row.since, own.seen_at) if own.rule.text == row.rule else own.seen_at
    return own.rule, max(row.done_until, known)


def key_of(schedule_id: str) -> str:
    """Return the key that keeps a schedule's jobs from overlapping."""
    return f"schedule:{schedule_id}"
