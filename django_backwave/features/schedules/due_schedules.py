"""One worker's polling of the schedules: find what is due, build the jobs, and commit them.

This module has no thread or clock of its own, so ``run_schedules()`` and the simulator use it too. Jobs are
built before the transaction, because a key function or a hook may be slow, or cause a database error.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Self

from django_backwave.client import registry
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.builds_in_progress import Builds, StillBuilding
from django_backwave.features.schedules.crontab import stored_rule
from django_backwave.features.schedules.decide import (
    CLOCK_ERROR,
    LAST_RETRY,
    NEVER,
    Declared,
    Row,
    ScheduleRule,
    advance,
)
from django_backwave.features.schedules.definition import Schedule
from django_backwave.features.schedules.store import deploys as schedule_moves
from django_backwave.features.schedules.store import enqueue as store
from django_backwave.features.schedules.store.enqueue import Dealt, Move
from django_backwave.models import Worker
from django_backwave.models.readable import is_unreadable
from django_backwave.store.database import clock, errors
from django_backwave.store.reads import lookups

#: The most schedules in one transaction.
SLICE = 100

#: A transaction takes no further schedule after this many jobs, characters of arguments, or seconds.
SLICE_JOBS = 1000
SLICE_TEXT = 2**20
SLICE_SECONDS = 0.5

#: The wait before the next check of a schedule that another transaction had locked.
AGAIN = timedelta(seconds=0.5)

#: The wait before the next check of a schedule whose rule workers disagree about.
WHILE_DISPUTED = timedelta(minutes=1)

#: The wait before the next check of a schedule that other workers still know by a former name.
WHILE_MOVING = timedelta(seconds=5)


@dataclass
class Look:
    """What one poll did. ``next_due_in`` is in seconds, and is None if there are no schedules at all."""

    rest: float | None = 0.0
    dealt: list[Dealt] = field(default_factory=list)
    failures: dict[str, BaseException] = field(default_factory=dict)
    rewound: int = 0
    # Schedule id -> the rule that has won over this worker's. Each is reported only once.
    outvoted: dict[str, str] = field(default_factory=dict)


class Timetable:
    """Polls for due schedules. It caches each declared one's due time, so an idle poll evaluates no rule."""

    def __init__(
        self,
        declared: Mapping[str, Schedule],
        *,
        using: str,
        only: Collection[str] | None = None,
        random: Callable[[], float] = clock.chance,
        writing: Callable[[], AbstractContextManager[object]] = nullcontext,
        builds: Builds | None = None,
    ) -> None:
        """Serve the declared schedules and the stored ones of registered jobs, or ``only`` some ids."""
        self._declared = {id: each for id, each in declared.items() if only is None or id in only}
        self._using, self._only, self._random, self._writing = using, only, random, writing
        self._at = NEVER  # the database's time at the latest poll
        self._due: dict[str, datetime] = {}  # when each declared schedule must next be checked
        self._seen: dict[str, datetime] = {}  # when each declared schedule was last fully caught up
        self._put_off: dict[str, datetime] = {}
        self._suspects: dict[str, datetime] = {}  # when a schedule's transaction failed; it is retried alone
        self._outvoted: dict[str, str] = {}  # the rule that has won over each declared schedule's
        self._workers: list[Worker] | None = None  # the live workers, if this poll has read them
        self._builds = builds or Builds()

    def successor(self) -> Self:
        """Return a copy that continues in another thread. The original must not poll again."""
        other = copy(self)
        other._due, other._seen, other._put_off = dict(self._due), dict(self._seen), dict(self._put_off)
        other._suspects = dict(self._suspects)
        return other

    def retire(self, *, is_new: bool = False) -> list[str]:
        """Retire the schedules that no live worker declares any more, and return their ids.

        A worker that ``is_new`` may be the first one up after an outage. So it retires nothing, unless other
        workers have run recently.
        """
        self._workers = None
        untaken = [id for id in schedule_moves.untaken(using=self._using) if id not in self._declared]
        if not (gone := [id for id in untaken if not self._live(id)]):
            return []
        if is_new and not schedule_moves.workers_have_run(using=self._using):
            return []
        with self._writing():
            return schedule_moves.retire(gone, using=self._using)

    def look(self) -> Look:
        """Process one batch of due schedules. Raises only errors that concern the whole database."""
        ids, names = (list(self._declared), registry.names()) if self._only is None else (self._only, [])
        served = store.served(ids, names, without=list(self._put_off), using=self._using)
        found = store.first_due(served)
        if found is None and not self._declared and not self._put_off:
            return Look(rest=None)
        first, at = found or (NEVER, clock.read(self._using))
        if self._at - at > CLOCK_ERROR:
            return self._start(at)
        self._at = at
        due = self._due | self._put_off
        ready = {id for id, when in due.items() if when <= at}
        self._put_off = {id: when for id, when in self._put_off.items() if id not in ready}
        if first <= at:
            ready |= set(store.due_ids(served, at, most=5 * SLICE))
        if not ready:
            return Look(rest=max(0.0, (min([first, *due.values()]) - at).total_seconds()))
        return self._deal_with(self._slice(ready))

    def _start(self, at: datetime) -> Look:
        """Reset all cached state: at the first poll, and after the clock has gone far back."""
        rewound = store.rewind(at, using=self._using)
        self._at, self._seen, self._put_off = at, {}, {}
        self._due = dict.fromkeys(self._declared, at - CLOCK_ERROR)
        return Look(rewound=rewound)

    def _slice(self, ready: set[str]) -> list[str]:
        """Choose a batch at random, so that workers share the work. Declared schedules come first."""
        ids = sorted(sorted(ready), key=lambda id: (id not in self._declared, self._random()))
        sound = [id for id in ids if id not in self._suspects]
        return sound[:SLICE] or [min(ids, key=self._suspects.__getitem__)]

    def _deal_with(self, ids: list[str]) -> Look:
        look, moves = Look(), list[Move]()
        jobs = text = 0
        self._workers = None
        until = self._builds.monotonic() + SLICE_SECONDS
        for row in self._read(ids):
            own = self._own(row, look)
            try:
                move = self._plan(row, own)
            except StillBuilding:
                self._put_off[row.id] = self._at + AGAIN
                continue
            except BaseException as error:  # no schedule may stop another, not even by sys.exit()
                move = self._failure(row, error, look)
            moves.append(move)
            jobs, text = jobs + len(move.jobs), text + len(row.call or "")
            if jobs >= SLICE_JOBS or text >= SLICE_TEXT or self._builds.monotonic() >= until:
                break
        try:
            self._commit(moves, look)
        except Exception as error:
            self._recover(moves, error, look)
        return look

    def _read(self, ids: list[str]) -> list[Row]:
        """Read rows in this order, and insert those of declared schedules that are new or were deleted."""
        found = {row.id: row for row in store.rows_of(store.by_ids(ids, using=self._using))}
        ids = [id for id in ids if not self._is_moving(id, found.get(id))]
        rows = [found[id] for id in ids if id in found]
        if new := (self._declared.keys() & ids) - found.keys():
            with self._writing():
                store.insert(
                    [Row.new(id, self._declared[id].rule, self._at) for id in new], using=self._using
                )
            rows += store.rows_of(store.by_ids(new, using=self._using))
            unreadable = new - {row.id for row in rows}
            self._due |= dict.fromkeys(unreadable, self._at + LAST_RETRY)
        return rows

    def _live(self, schedule_id: str) -> frozenset[str | None]:
        """Return the texts of the rules that live workers declare for a schedule."""
        if self._workers is None:
            self._workers = lookups.live_workers(using=self._using)
        declaring = (each for each in self._workers if schedule_id in (each.schedules or ()))
        return frozenset(each.rule_of(schedule_id) for each in declaring)

    def _is_moving(self, schedule_id: str, own: Row | None) -> bool:
        """Whether a declared schedule last ran under another name. If so, try to take over that name's row.

        While live workers still declare the other name, only those workers enqueue. Otherwise each occurrence
        would get two jobs.
        """
        if schedule_id not in self._declared:
            return False
        former = [id for id in self._declared[schedule_id].former_ids if id not in self._declared]
        other = schedule_moves.predecessor(own, former, using=self._using)
        if other is None or other.id in self._declared:
            return False
        if not self._live(other.id):
            with self._writing():
                if schedule_moves.hand_over(other, schedule_id, self._at, using=self._using):
                    return True
        self._put_off[schedule_id] = self._at + WHILE_MOVING
        return True

    def _own(self, row: Row, look: Look) -> Declared | None:
        """Return the rule that this worker's code declares for a row, if any."""
        if row.id not in self._declared:
            return None
        own = Declared(self._declared[row.id].rule, self._seen.get(row.id))
        if row.disputed_since or own.rule.text != row.rule:
            own = own._replace(live=self._live(row.id))
        if own.yields_to(row, self._at) and not row.override and self._outvoted.get(row.id) != row.rule:
            look.outvoted[row.id] = self._outvoted[row.id] = row.rule
        return own

    def _plan(self, row: Row, own: Declared | None) -> Move:
        schedule = self._declared[row.id] if own else Schedule.from_row(row)
        in_force = _in_force(row, schedule)
        if own and in_force.text != row.in_force:  # the row's rule is unreadable, so no worker follows it
            own = own._replace(live=frozenset())
        owed, after = advance(row, in_force, own, catch_up=schedule.catch_up, at=self._at)
        if not owed:
            return Move(row, after, {})
        follows_row = own is None or row.override or own.yields_to(row, self._at)
        with self._builds.of(row.id, schedule.task.job_name):
            effective = replace(schedule, rule=in_force) if follows_row else schedule
            return Move(row, after, effective.jobs_for(owed, self._at))

    def _failure(self, row: Row, error: BaseException, look: Look) -> Move:
        look.failures[row.id] = error
        return Move(row, row.failed(type(error.__cause__ or error).__name__, self._at), {})

    def _commit(self, moves: list[Move], look: Look) -> None:
        made: dict[str, list[Dealt]] = {move.before.id: [] for move in moves if move.after == move.before}
        if changes := [move for move in moves if move.before.id not in made]:
            with self._writing():
                made |= store.apply(changes, using=self._using)
        for _, row, _ in moves:
            if row.id in made:
                look.dealt += made[row.id]
                self._remember(row, failed=row.id in look.failures)
            if row.id not in made or row.next_at <= self._at:
                self._put_off[row.id] = self._at + AGAIN

    def _remember(self, row: Row, *, failed: bool) -> None:
        if not failed:
            self._suspects.pop(row.id, None)
        if row.id in self._declared and failed:
            self._due[row.id] = row.next_at
        elif row.id in self._declared:
            self._due[row.id], self._seen[row.id] = self._declared[row.id].rule.after(self._at), self._at
            if row.disputed_since:
                self._due[row.id] = min(self._due[row.id], self._at + WHILE_DISPUTED)

    def _recover(self, moves: list[Move], error: Exception, look: Look) -> None:
        """Narrow a failed transaction down to the schedule that causes it."""
        locked = errors.lock_timed_out(error) or errors.lost_deadlock(error)
        # An unreadable row, such as a key's, concerns only one schedule.
        in_doubt = errors.in_doubt(error) and not is_unreadable(error)
        if in_doubt or errors.is_read_only(error) or errors.notify_queue_full(error):
            raise error
        self._suspects |= {move.before.id: self._at for move in moves}
        if len(moves) > 1:
            return
        row = moves[0].before
        if locked:
            self._put_off[row.id] = self._at + AGAIN
        else:
            self._commit([self._failure(row, error, look)], look)


def _in_force(row: Row, schedule: Schedule) -> ScheduleRule:
    """Return the row's rule. If it is unreadable and not an override, return the rule in the code."""
    if row.override:
        return stored_rule(row.override)
    with suppress(InvalidSchedule):
        return schedule.rule if row.rule == schedule.rule.text else stored_rule(row.rule)
    return schedule.rule
