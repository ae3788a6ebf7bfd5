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
from django_backwave.features.schedules.builds_in_progress import BuildTracker, StillBuilding
from django_backwave.features.schedules.crontab import parse_stored_rule
from django_backwave.features.schedules.decide import (
    MAX_CLOCK_JUMP,
    MAX_RETRY_DELAY,
    NEVER,
    DeclaredRule,
    ScheduleRow,
    ScheduleRule,
    advance_schedule,
)
from django_backwave.features.schedules.definition import Schedule
from django_backwave.features.schedules.store import deploys as schedule_moves
from django_backwave.features.schedules.store import enqueue as store
from django_backwave.features.schedules.store.enqueue import OccurrenceResult, ScheduleUpdate
from django_backwave.models import Worker
from django_backwave.models.readable import is_unreadable_error
from django_backwave.store.database import clock, errors
from django_backwave.store.reads import lookups

#: The most schedules in one transaction.
BATCH_SIZE = 100

#: A transaction takes no further schedule after this many jobs, characters of arguments, or seconds.
MAX_BATCH_JOBS = 1000
MAX_BATCH_CHARACTERS = 2**20
MAX_BATCH_SECONDS = 0.5

#: The wait before the next check of a schedule that another transaction had locked.
LOCKED_RECHECK_DELAY = timedelta(seconds=0.5)

#: The wait before the next check of a schedule whose rule workers disagree about.
DISPUTED_RECHECK_DELAY = timedelta(minutes=1)

#: The wait before the next check of a schedule that other workers still know by a former name.
RENAMED_RECHECK_DELAY = timedelta(seconds=5)


@dataclass
class PollResult:
    """What one poll did. ``next_due_in`` is in seconds, and is None if there are no schedules at all."""

    next_due_in: float | None = 0.0
    occurrences: list[OccurrenceResult] = field(default_factory=list)
    failures: dict[str, BaseException] = field(default_factory=dict)
    rewound: int = 0
    # Schedule id -> the rule that has won over this worker's. Each is reported only once.
    lost_disputes: dict[str, str] = field(default_factory=dict)


class Timetable:
    """Polls for due schedules. It caches each declared one's due time, so an idle poll evaluates no rule."""

    def __init__(
        self,
        declared: Mapping[str, Schedule],
        *,
        using: str,
        only: Collection[str] | None = None,
        random: Callable[[], float] = clock.random_fraction,
        writing: Callable[[], AbstractContextManager[object]] = nullcontext,
        builds: BuildTracker | None = None,
    ) -> None:
        """Serve the declared schedules and the stored ones of registered jobs, or ``only`` some ids."""
        self._declared = {id: each for id, each in declared.items() if only is None or id in only}
        self._using, self._only, self._random, self._writing = using, only, random, writing
        self._at = NEVER  # the database's time at the latest poll
        self._due: dict[str, datetime] = {}  # when each declared schedule must next be checked
        self._seen: dict[str, datetime] = {}  # when each declared schedule was last fully caught up
        self._postponed_until: dict[str, datetime] = {}
        self._suspects: dict[str, datetime] = {}  # when a schedule's transaction failed; it is retried alone
        self._lost_disputes: dict[str, str] = {}  # the rule that has won over each declared schedule's
        self._workers: list[Worker] | None = None  # the live workers, if this poll has read them
        self._builds = builds or BuildTracker()

    def copy_for_new_thread(self) -> Self:
        """Return a copy that continues in another thread. The original must not poll again."""
        other = copy(self)
        other._due, other._seen, other._postponed_until = (
            dict(self._due),
            dict(self._seen),
            dict(self._postponed_until),
        )
        other._suspects = dict(self._suspects)
        return other

    def retire(self, *, is_new: bool = False) -> list[str]:
        """Retire the schedules that no live worker declares any more, and return their ids.

        A worker that ``is_new`` may be the first one up after an outage. So it retires nothing, unless other
        workers have run recently.
        """
        self._workers = None
        untaken = [
            id for id in schedule_moves.overdue_declared_ids(using=self._using) if id not in self._declared
        ]
        if not (gone := [id for id in untaken if not self._live_rules(id)]):
            return []
        if is_new and not schedule_moves.workers_ran_recently(using=self._using):
            return []
        with self._writing():
            return schedule_moves.retire(gone, using=self._using)

    def poll(self) -> PollResult:
        """Process one batch of due schedules. Raises only errors that concern the whole database."""
        ids, names = (list(self._declared), registry.names()) if self._only is None else (self._only, [])
        served = store.served_schedules(ids, names, without=list(self._postponed_until), using=self._using)
        found = store.earliest_due_time(served)
        if found is None and not self._declared and not self._postponed_until:
            return PollResult(next_due_in=None)
        first, at = found or (NEVER, clock.read(self._using))
        if self._at - at > MAX_CLOCK_JUMP:
            return self._reset(at)
        self._at = at
        due = self._due | self._postponed_until
        ready = {id for id, when in due.items() if when <= at}
        self._postponed_until = {id: when for id, when in self._postponed_until.items() if id not in ready}
        if first <= at:
            ready |= set(store.due_ids(served, at, most=5 * BATCH_SIZE))
        if not ready:
            return PollResult(next_due_in=max(0.0, (min([first, *due.values()]) - at).total_seconds()))
        return self._process_batch(self._choose_batch(ready))

    def _reset(self, at: datetime) -> PollResult:
        """Reset all cached state: at the first poll, and after the clock has gone far back."""
        rewound = store.reset_after_clock_jump(at, using=self._using)
        self._at, self._seen, self._postponed_until = at, {}, {}
        self._due = dict.fromkeys(self._declared, at - MAX_CLOCK_JUMP)
        return PollResult(rewound=rewound)

    def _choose_batch(self, ready: set[str]) -> list[str]:
        """Choose a batch at random, so that workers share the work. Declared schedules come first."""
        ids = sorted(sorted(ready), key=lambda id: (id not in self._declared, self._random()))
        sound = [id for id in ids if id not in self._suspects]
        return sound[:BATCH_SIZE] or [min(ids, key=self._suspects.__getitem__)]

    def _process_batch(self, ids: list[str]) -> PollResult:
        look, moves = PollResult(), list[ScheduleUpdate]()
        jobs = text = 0
        self._workers = None
        until = self._builds.monotonic() + MAX_BATCH_SECONDS
        for row in self._read_or_insert_rows(ids):
            own = self._declared_rule(row, look)
            try:
                move = self._plan_update(row, own)
            except StillBuilding:
                self._postponed_until[row.id] = self._at + LOCKED_RECHECK_DELAY
                continue
            except BaseException as error:  # no schedule may stop another, not even by sys.exit()
                move = self._plan_failure_update(row, error, look)
            moves.append(move)
            jobs, text = jobs + len(move.jobs), text + len(row.call or "")
            if jobs >= MAX_BATCH_JOBS or text >= MAX_BATCH_CHARACTERS or self._builds.monotonic() >= until:
                break
        try:
            self._commit(moves, look)
        except Exception as error:
            self._isolate_failure(moves, error, look)
        return look

    def _read_or_insert_rows(self, ids: list[str]) -> list[ScheduleRow]:
        """Read rows in this order, and insert those of declared schedules that are new or were deleted."""
        found = {row.id: row for row in store.read_rows(store.by_ids(ids, using=self._using))}
        ids = [id for id in ids if not self._handle_rename(id, found.get(id))]
        rows = [found[id] for id in ids if id in found]
        if new := (self._declared.keys() & ids) - found.keys():
            with self._writing():
                store.insert(
                    [ScheduleRow.new(id, self._declared[id].rule, self._at) for id in new], using=self._using
                )
            rows += store.read_rows(store.by_ids(new, using=self._using))
            unreadable = new - {row.id for row in rows}
            self._due |= dict.fromkeys(unreadable, self._at + MAX_RETRY_DELAY)
        return rows

    def _live_rules(self, schedule_id: str) -> frozenset[str | None]:
        """Return the texts of the rules that live workers declare for a schedule."""
        if self._workers is None:
            self._workers = lookups.live_workers(using=self._using)
        declaring = (each for each in self._workers if schedule_id in (each.schedules or ()))
        return frozenset(each.rule_of(schedule_id) for each in declaring)

    def _handle_rename(self, schedule_id: str, own: ScheduleRow | None) -> bool:
        """Whether a declared schedule last ran under another name. If so, try to take over that name's row.

        While live workers still declare the other name, only those workers enqueue. Otherwise each occurrence
        would get two jobs.
        """
        if schedule_id not in self._declared:
            return False
        former = [id for id in self._declared[schedule_id].former_ids if id not in self._declared]
        other = schedule_moves.find_predecessor(own, former, using=self._using)
        if other is None or other.id in self._declared:
            return False
        if not self._live_rules(other.id):
            with self._writing():
                if schedule_moves.take_over_from_predecessor(other, schedule_id, self._at, using=self._using):
                    return True
        self._postponed_until[schedule_id] = self._at + RENAMED_RECHECK_DELAY
        return True

    def _declared_rule(self, row: ScheduleRow, look: PollResult) -> DeclaredRule | None:
        """Return the rule that this worker's code declares for a row, if any."""
        if row.id not in self._declared:
            return None
        own = DeclaredRule(self._declared[row.id].rule, self._seen.get(row.id))
        if row.disputed_since or own.rule.text != row.rule:
            own = own._replace(live=self._live_rules(row.id))
        if (
            own.has_lost_dispute(row, self._at)
            and not row.override
            and self._lost_disputes.get(row.id) != row.rule
        ):
            look.lost_disputes[row.id] = self._lost_disputes[row.id] = row.rule
        return own

    def _plan_update(self, row: ScheduleRow, own: DeclaredRule | None) -> ScheduleUpdate:
        schedule = self._declared[row.id] if own else Schedule.from_row(row)
        in_force = _effective_rule(row, schedule)
        if own and in_force.text != row.effective_rule:
            # The row's rule is unreadable, so no worker follows it.
            own = own._replace(live=frozenset())
        owed, after = advance_schedule(row, in_force, own, catch_up=schedule.catch_up, at=self._at)
        if not owed:
            return ScheduleUpdate(row, after, {})
        follows_row = own is None or row.override or own.has_lost_dispute(row, self._at)
        with self._builds.track(row.id, schedule.task.job_name):
            effective = replace(schedule, rule=in_force) if follows_row else schedule
            return ScheduleUpdate(row, after, effective.build_jobs(owed, self._at))

    def _plan_failure_update(
        self, row: ScheduleRow, error: BaseException, look: PollResult
    ) -> ScheduleUpdate:
        look.failures[row.id] = error
        return ScheduleUpdate(row, row.with_failure(type(error.__cause__ or error).__name__, self._at), {})

    def _commit(self, moves: list[ScheduleUpdate], look: PollResult) -> None:
        made: dict[str, list[OccurrenceResult]] = {
            move.before.id: [] for move in moves if move.after == move.before
        }
        if changes := [move for move in moves if move.before.id not in made]:
            with self._writing():
                made |= store.apply_updates(changes, using=self._using)
        for _, row, _ in moves:
            if row.id in made:
                look.occurrences += made[row.id]
                self._cache_next_due(row, failed=row.id in look.failures)
            if row.id not in made or row.next_at <= self._at:
                self._postponed_until[row.id] = self._at + LOCKED_RECHECK_DELAY

    def _cache_next_due(self, row: ScheduleRow, *, failed: bool) -> None:
        if not failed:
            self._suspects.pop(row.id, None)
        if row.id in self._declared and failed:
            self._due[row.id] = row.next_at
        elif row.id in self._declared:
            self._due[row.id], self._seen[row.id] = self._declared[row.id].rule.after(self._at), self._at
            if row.disputed_since:
                self._due[row.id] = min(self._due[row.id], self._at + DISPUTED_RECHECK_DELAY)

    def _isolate_failure(self, moves: list[ScheduleUpdate], error: Exception, look: PollResult) -> None:
        """Narrow a failed transaction down to the schedule that causes it."""
        locked = errors.is_lock_timeout(error) or errors.is_deadlock(error)
        # An unreadable row, such as a key's, concerns only one schedule.
        in_doubt = errors.may_have_been_applied(error) and not is_unreadable_error(error)
        if in_doubt or errors.is_read_only(error) or errors.is_notify_queue_full(error):
            raise error
        self._suspects |= {move.before.id: self._at for move in moves}
        if len(moves) > 1:
            return
        row = moves[0].before
        if locked:
            self._postponed_until[row.id] = self._at + LOCKED_RECHECK_DELAY
        else:
            self._commit([self._plan_failure_update(row, error, look)], look)


def _effective_rule(row: ScheduleRow, schedule: Schedule) -> ScheduleRule:
    """Return the row's rule. If it is unreadable and not an override, return the rule in the code."""
    if row.override:
        return parse_stored_rule(row.override)
    with suppress(InvalidSchedule):
        return schedule.rule if row.rule == schedule.rule.text else parse_stored_rule(row.rule)
    return schedule.rule
