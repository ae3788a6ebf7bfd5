"""Decides which occurrences of a schedule are *owed* a job (G13). All datetimes are aware and in UTC."""

from abc import ABC, abstractmethod
from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple, Self
from uuid import UUID

#: A schedule's id is one of these prefixes plus its name, so a stored one can never replace a declared one.
CODE_PREFIX = "code:"
STORED_PREFIX = "stored:"

#: An occurrence that has waited this long is late, and counts as missed.
LATE_AFTER = timedelta(minutes=1)

#: If no worker enqueues a rule's occurrence for this long, the rule belongs to code that no longer runs.
ABANDONED_AFTER = LATE_AFTER / 2

#: For this long, workers that declare different rules each follow their own. After that, one rule wins.
DEPLOY_WINDOW = timedelta(minutes=15)

#: A schedule is retired if an occurrence has waited this long, and none of the live workers declares it.
RETIRED_AFTER = timedelta(hours=1)

#: If the clock goes back by more than this, it was wrong before, or is wrong now.
MAX_CLOCK_JUMP = timedelta(days=1)

#: The bounds of the wait after a failed enqueue.
MIN_RETRY_DELAY = timedelta(seconds=5)
MAX_RETRY_DELAY = timedelta(minutes=5)

#: The ``next_at`` of a paused schedule. Unlike NULL it sorts last on every database.
NEVER = datetime(9999, 1, 1, tzinfo=UTC)

MICROSECOND = timedelta(microseconds=1)


class ScheduleRule(ABC):
    """Says when a schedule comes due. ``when`` is the rule without its zone; ``text`` is what rows store."""

    when: str
    zone: tzinfo
    text: str

    @abstractmethod
    def after(self, instant: datetime) -> datetime:
        """Return the first occurrence after a timestamp."""

    @abstractmethod
    def before(self, instant: datetime) -> datetime:
        """Return the last occurrence before a timestamp."""

    @abstractmethod
    def explain(self) -> str:
        """Return the rule in English."""

    def to_local_time(self, occurrence: datetime) -> datetime:
        """Return an occurrence in the rule's zone, with the day and the time that the rule names."""
        return occurrence.astimezone(self.zone)

    def upcoming(self, instant: datetime, count: int) -> list[datetime]:
        """Return the next occurrences, in the rule's zone."""
        return [(instant := self.after(instant)).astimezone(self.zone) for _ in range(count)]

    def owed_occurrences(self, start: datetime, at: datetime, catch_up: int) -> list[datetime]:
        """Return the occurrences after ``start`` and up to ``at``, oldest first.

        If the oldest is late, there was an outage, and only the latest ``catch_up`` count.
        """
        oldest = self.after(start)
        if oldest > at:
            return []
        found = [self.before(at + MICROSECOND)]
        while found[-1] > oldest and (len(found) < catch_up or at - oldest < LATE_AFTER):
            found.append(self.before(found[-1]))
        return found[::-1]


class ScheduleRow(NamedTuple):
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
    disputed_since: datetime | None = None
    retired_at: datetime | None = None
    moved_to: str | None = None

    @classmethod
    def new(cls, id: str, rule: ScheduleRule, at: datetime) -> Self:
        """Return the row of a schedule that counts from now."""
        return cls(id, rule.text, since=at, done_until=at, next_at=rule.after(at))

    @property
    def name(self) -> str:
        """The id without its prefix."""
        return self.id.partition(":")[2]

    @property
    def is_stored(self) -> bool:
        """Whether the row defines the schedule. Otherwise code does."""
        return self.id.startswith(STORED_PREFIX)

    @property
    def effective_rule(self) -> str:
        """The text of the rule that applies."""
        return self.override or self.rule

    @property
    def last_change(self) -> datetime:
        """When the schedule last got a job, or was changed by an operator."""
        return max(filter(None, (self.done_until, self.paused_at, self.changed_at)))

    @property
    def is_retired(self) -> bool:
        """Whether the schedule was retired, and nothing has happened to it since.

        ``retired_at`` alone can't tell, because workers of 0.2.0 don't clear it.
        """
        return self.retired_at is not None and self.last_change <= self.retired_at

    @property
    def has_moved(self) -> bool:
        """Whether the row named in ``moved_to`` has replaced this row."""
        return self.is_retired and self.moved_to is not None

    def is_disputed(self, at: datetime) -> bool:
        """Whether workers have declared different rules for longer than a deploy takes."""
        return self.disputed_since is not None and at - self.disputed_since >= DEPLOY_WINDOW

    def without_failure(self) -> Self:
        """Return the row with the columns reset that a failed enqueue writes, for comparisons."""
        return self._replace(failed_at=None, error=None, next_at=NEVER)

    def restarted(self, rule: ScheduleRule, at: datetime) -> Self:
        """Return the row after a resume or a change of rule. Earlier occurrences are not caught up."""
        done = max(self.done_until, at)
        return self._replace(done_until=done, next_at=rule.after(done), failed_at=None, error=None)

    def with_failure(self, error: str, at: datetime) -> Self:
        """Return the row after a failed enqueue. The retry waits as long as the schedule has been failing."""
        since = self.failed_at or at
        wait = min(max(at - since, MIN_RETRY_DELAY), MAX_RETRY_DELAY)
        return self._replace(failed_at=since, error=error, next_at=at + wait)


class DeclaredRule(NamedTuple):
    """The rule in a worker's own code. ``seen_at`` is that worker's last successful check of it, if any.

    ``live`` has the rule texts that live workers declare, with None for a release that doesn't report them.
    """

    rule: ScheduleRule
    seen_at: datetime | None
    live: frozenset[str | None] = frozenset()

    def has_lost_dispute(self, row: ScheduleRow, at: datetime) -> bool:
        """Whether a dispute has ended in favour of the row's rule, so that this worker follows it too."""
        return row.is_disputed(at) and self.rule.text != row.rule and bool(self.live & {row.rule, None})


def advance_schedule(
    row: ScheduleRow, in_force: ScheduleRule, own: DeclaredRule | None, *, catch_up: int, at: datetime
) -> tuple[list[datetime], ScheduleRow]:
    """Return the occurrences to enqueue, and the row to commit with them.

    During a deploy, each version of the code follows its own rule. The versions share ``done_until``, so no
    occurrence gets two jobs. After the deploy all follow the row's rule, while a live worker declares it.
    """
    if own is None:
        return _advance_by_rule(row, in_force, row.done_until, catch_up, at)
    if row.is_retired:
        row = row._replace(done_until=max(row.done_until, at))  # nothing is owed for the time in retirement
    if row.override or own.has_lost_dispute(row, at):
        start = row.done_until if row.override else max(row.done_until, row.since)
        owed, after = _advance_by_rule(row, in_force, start, catch_up, at)
    else:
        owed, after = _advance_by_own_rule(row, in_force, own, catch_up, at)
    if _should_replace_rule(row, own, at):
        after = after._replace(rule=own.rule.text, since=at)
    if not row.override and after.rule == own.rule.text:
        after = _with_next_due_time(after, own.rule, at)
    differ = len({after.rule, own.rule.text, *own.live} - {None}) > 1
    return owed, after._replace(
        disputed_since=(row.disputed_since or at) if differ else None, retired_at=None, moved_to=None
    )


def _advance_by_rule(
    row: ScheduleRow, rule: ScheduleRule, start: datetime, catch_up: int, at: datetime
) -> tuple[list[datetime], ScheduleRow]:
    owed, row = _collect_owed(row, rule, start, catch_up, at)
    return owed, _with_next_due_time(row, rule, at)


def _advance_by_own_rule(
    row: ScheduleRow, stored: ScheduleRule, own: DeclaredRule, catch_up: int, at: datetime
) -> tuple[list[datetime], ScheduleRow]:
    """Collect the occurrences of a worker's own rule. Only workers with the row's rule set ``next_at``."""
    if own.seen_at is None or row.is_disputed(at):
        # Apply the stored rule first, even if it differs: a deploy that moves a time must not skip that day.
        owed, after = _collect_owed(row, stored, max(row.done_until, row.since), catch_up, at)
        if owed or own.seen_at is None:
            return owed, after
    known = min(row.since, own.seen_at) if own.rule.text == row.rule else own.seen_at
    return _collect_owed(row, own.rule, max(row.done_until, known), catch_up, at)


def _should_replace_rule(row: ScheduleRow, own: DeclaredRule, at: datetime) -> bool:
    """Whether a worker's rule replaces the row's.

    It does if the worker has just started, or if the workers with the row's rule are gone.
    """
    if own.rule.text == row.rule or own.has_lost_dispute(row, at):
        return False
    return own.seen_at is None or at - row.next_at >= ABANDONED_AFTER or row.is_disputed(at)


def _collect_owed(
    row: ScheduleRow, rule: ScheduleRule, start: datetime, catch_up: int, at: datetime
) -> tuple[list[datetime], ScheduleRow]:
    if row.rewound_from and row.rewound_from <= at:
        start = max(start, row.rewound_from)  # the clock is right again
    owed = [] if row.paused_at else rule.owed_occurrences(start, at, catch_up)
    if owed:
        row = row._replace(done_until=owed[-1], last_at=owed[-1], failed_at=None, error=None)
    return owed, row


def _with_next_due_time(row: ScheduleRow, rule: ScheduleRule, at: datetime) -> ScheduleRow:
    next_at = NEVER if row.paused_at else rule.after(max(at, row.done_until))
    return row._replace(next_at=next_at, failed_at=None, error=None)


def inherit_from_former_row(former: ScheduleRow, own: ScheduleRow | None) -> ScheduleRow:
    """Return the row of a schedule whose job was moved.

    If its own row is in use already, it takes only a newer pause or override from the former one.
    """
    if own is None or own.has_moved:
        return former
    if former.paused_at and former.paused_at > own.done_until:
        own = own._replace(paused_at=former.paused_at, paused_by=former.paused_by, next_at=NEVER)
    if former.changed_at and former.changed_at > own.done_until:
        own = own._replace(
            override=former.override, changed_at=former.changed_at, changed_by=former.changed_by
        )
    return own._replace(done_until=max(own.done_until, former.done_until))


def overlap_key(schedule_id: str) -> str:
    """Return the key that keeps a schedule's jobs from overlapping."""
    return f"schedule:{schedule_id}"
