"""Decides what each enqueue of a batch does, and then writes the batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from django_backwave.base.timestamps import to_utc
from django_backwave.core.keys import (
    FAR_BACK,
    Admission,
    Call,
    Current,
    OnConflict,
    Standing,
    Window,
    decide,
    is_over,
)
from django_backwave.core.states import PENDING, TERMINAL, JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Key, Tag
from django_backwave.store.common.end_columns import cancel_expired
from django_backwave.store.common.tags import insert_tags
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.upsert import upsert
from django_backwave.store.enqueue.enqueue import (
    wake,
    work_of,
    write,
)
from django_backwave.store.enqueue.unique import generations, key_owners
from django_backwave.store.enqueue.unique.generations import Generation
from django_backwave.store.enqueue.unique.key_rows import (
    MUTABLE_COLUMNS,
    intent_of,
    is_just_inserted,
    occurrence_of,
    update_key,
    window_end,
)
from django_backwave.store.enqueue.unique.result import EnqueueResult, Refused
from django_backwave.store.latches import generation_order


@dataclass(slots=True)
class _Known:
    """The state of a key during a batch. ``fresh`` means that the key has no generation yet.

    ``ended`` is the last generation's final state, or None if that generation is unfinished.
    """

    row: Key
    unfinished: list[Generation]
    ended: JobState | None
    fresh: bool
    changed: bool = False

    @classmethod
    def of(cls, row: Key, found: Sequence[Generation], *, fresh: bool) -> _Known:
        """Build the state from a key's row and its generations."""
        unfinished = [each for each in found if each.standing is not Standing.SETTLED]
        ends = {each.job_id: each.state for each in found if each.standing is Standing.SETTLED}
        pruned = JobState(row.settled_as) if row.settled_as in TERMINAL else None
        return cls(row, unfinished, ends.get(row.job_id, pruned), fresh)

    def current(self, at: datetime) -> Current | None:
        """Return the generation that the key leads to, None if there is none."""
        if self.fresh:
            return None
        row, first = self.row, next(iter(self.unfinished), None)
        newest = first.standing if first and first.number == row.generation else Standing.SETTLED
        return Current(
            name=first.name if first else row.name,
            standing=first.standing if first else Standing.SETTLED,
            newest=newest,
            age=(at - to_utc(row.enqueued_at)).total_seconds(),
            occurrence=row.occurrence and to_utc(row.occurrence),
            failed=self.ended not in (None, JobState.SUCCEEDED),
        )

    def landed(self, verdict: Admission) -> EnqueueResult:
        """Return the result of an enqueue that starts no generation."""
        if self.unfinished:
            first = self.unfinished[0]
            return EnqueueResult(verdict, first.job_id, first.number, first.name, first.enqueued_at)
        row = self.row
        return EnqueueResult(
            verdict, row.job_id, row.generation, row.name, to_utc(row.enqueued_at), self.ended
        )

    def could_run_later(self) -> list[UUID]:
        """Return the stored generations that a replacement must wait for, if it becomes a new job."""
        alive = [each for each in self.unfinished if each.new is None and not each.late]
        # Older generations that haven't started can be left out: the next generation already waits for them.
        return [each.job_id for each in alive if each is alive[0] or each.standing is Standing.STARTED]

    def begin(self, job: NewJob, at: datetime, index: int) -> EnqueueResult:
        """Record a new generation. ``index`` is its position among the batch's new jobs."""
        row, number, intent = self.row, 1 if self.fresh else self.row.generation + 1, intent_of(job)
        if not self.fresh:
            row.supersedes = row.supersedes or intent.window is Window.UNLESS_FAILED or None
        self.changed = self.changed or not self.fresh
        self.fresh = False
        row.generation, row.job_id, row.name, row.enqueued_at = number, job.id, job.name, at
        row.settled_as = self.ended = None
        row.occurrence, row.owner = occurrence_of(intent), key_owners.owner_to_store(intent, row.owner)
        self.unfinished.insert(0, Generation(job.id, number, job.name, at, Standing.PENDING, new=index))
        return EnqueueResult(Admission.NEW, job.id, number, job.name, at)

    def is_written_after(self, call: Call | None, at: datetime) -> bool:
        """Whether a later enqueue has already written the key's work, before this one left its outbox.

        A write that is dated far in the future is ignored, because its clock was wrong.
        """
        row = self.row
        if call is None or self.fresh or row.written_at is None:
            return False
        written_at = to_utc(row.written_at)
        if row.written_by is None:
            return call.here < written_at <= at + FAR_BACK
        outboxes_now = call.at + (at - call.here)
        return (call.at, call.id) < (written_at, row.written_by) and written_at <= outboxes_now + FAR_BACK

    def sign(self, call: Call | None, at: datetime) -> None:
        """Record which enqueue wrote the work, and keep the key while an earlier one may still arrive."""
        row, signature = self.row, (call.at, call.id) if call else (at, None)
        if (row.written_at and to_utc(row.written_at), row.written_by) != signature:
            (row.written_at, row.written_by), self.changed = signature, True
        if call:
            self._keep_until(call.until)

    def remember(self, window: Window | float) -> None:
        """Keep the key for the longest window that any enqueue has used."""
        self._keep_until(window_end(window, to_utc(self.row.enqueued_at)))

    def _keep_until(self, end: datetime | None) -> None:
        until = self.row.forget_at
        if until is not None and (end is None or to_utc(until) < end):
            self.row.forget_at, self.changed = end, True


class EnqueuePlan:
    """Decides a batch of enqueues one by one, and collects their writes."""

    def __init__(
        self, rows: Sequence[Key], own: set[UUID], at: datetime, using: str, *, copies: bool
    ) -> None:
        """Read the keys' generations. ``own`` holds the batch's job ids, which identify new key rows."""
        fresh = {row.pk for row in rows if is_just_inserted(row, own, at)}
        found = generations.read([row for row in rows if row.pk not in fresh], at, using)
        self._known = {
            (row.queue, row.key): _Known.of(row, found.get(row.pk, []), fresh=row.pk in fresh) for row in rows
        }
        self._read = {each.job_id: each.job for some in found.values() for each in some}
        self._begun: dict[UUID, int] = {}
        self._at, self._using, self._copies = at, using, copies
        self.news: list[NewJob] = []
        self.replaced: dict[UUID, NewJob] = {}
        self.held: set[UUID] = set()
        self._late: set[UUID] = set()
        self._older: dict[UUID, list[UUID]] = {}

    def row(self, queue: str, key: str) -> Key:
        """Return a key's row with the changes that are planned so far."""
        return self._known[queue, key].row

    def add(self, number: int, job: NewJob, *, skip_refused: bool) -> EnqueueResult:
        """Decide what an enqueue does, and add its writes to the plan. Raises Refused."""
        intent = intent_of(job)
        key_state = self._known[job.queue, intent.key]
        if intent.on_conflict is not OnConflict.REPLACE:  # a replacement gives an expired job a new expiry
            self._end_late(key_state)
        is_behind = key_state.is_written_after(intent.call, self._at)
        current = key_state.current(self._at)
        if current and is_behind and not self._repeats(job, key_state.row, current):
            current = current._replace(overtaken=True)
        verdict = decide(intent, current)
        if verdict is Admission.NEW:
            if intent.on_conflict is OnConflict.REPLACE:
                self._older[job.id] = key_state.could_run_later()
            result = key_state.begin(job, self._at, len(self.news))
            self._begun[job.id] = number
            self.news.append(job._replace(generation=result.generation))
        else:
            result = key_state.landed(verdict)
            if verdict not in (Admission.RETURN, Admission.REPLACE):
                if skip_refused:
                    return result
                raise Refused(result, number, self._begun.get(result.job_id))
            self._meet(job, key_state, verdict)
        if verdict is not Admission.RETURN and not is_behind and not self._copies:
            key_state.sign(intent.call, self._at)
        key_state.remember(intent.window)
        is_untouched = result.job_id not in self.replaced and result.job_id not in self._late
        return result._replace(job=self._read.get(result.job_id)) if is_untouched else result

    def _repeats(self, job: NewJob, row: Key, current: Current) -> bool:
        """Whether a job would start a new generation with the same arguments as the last, direct enqueue.

        The direct enqueue didn't wait for the outbox's transaction, so its job may have started before that
        commit. Another run is safe, because it restores no outdated arguments, and it sees the commit.
        """
        if row.written_by is not None or not is_over(intent_of(job), current):
            return False
        last = Job.objects.using(self._using).filter(pk=row.job_id)
        return job.payload in last.values_list(Job.as_stored("payload"), flat=True)

    def _end_late(self, key_state: _Known) -> None:
        """Cancel expired generations, so that an enqueue doesn't return a job that will never run."""
        late = {each.job_id for each in key_state.unfinished if each.late} - self.replaced.keys()
        if late:
            key_state.unfinished = [each for each in key_state.unfinished if each.job_id not in late]
            key_state.ended = JobState.CANCELLED if key_state.row.job_id in late else key_state.ended
            self._late |= late
            self.held |= late

    def _meet(self, job: NewJob, key_state: _Known, verdict: Admission) -> None:
        """If the existing generation has not started, plan to lock it, and for REPLACE to update its work."""
        first = next(iter(key_state.unfinished), None)
        if first is None or first.standing is not Standing.PENDING:
            return
        if first.new is None:
            self.held.add(first.job_id)
        if verdict is Admission.REPLACE:
            same = job._replace(id=first.job_id, generation=first.number)
            before = self.replaced.get(first.job_id) if first.new is None else self.news[first.new]
            if job.expires is None and not intent_of(job).drops_expiry:
                at = self._at
                had = (
                    (before.run_after or at, before.expires_at(at))
                    if before
                    else (first.due_at, first.expires_at)
                )
                same = same._replace(expires=_kept_expiry(*had, max(at, job.run_after or at)))
            if first.new is None:
                self.replaced[first.job_id] = same
            else:
                self.news[first.new] = same

    def write(self, *, wakes: bool) -> None:
        """Write the new jobs, the replaced jobs and the changed keys."""
        using, at = self._using, self._at
        cancel_expired(sorted(self._late), at=at, using=using)
        changed = [key_state.row for key_state in self._known.values() if key_state.changed]
        if len(changed) == 1:
            update_key(
                changed[0].pk, {name: getattr(changed[0], name) for name in MUTABLE_COLUMNS}, using=using
            )
        elif changed:
            upsert(Key, changed, MUTABLE_COLUMNS, using=using)
        failpoint("key: generation noted")
        if self.news:
            write([self._after_older(job) for job in self.news], at, wakes=wakes, using=using)
        for job_id, job in self.replaced.items():
            # The new work may be routable even if the old was not.
            work = work_of(job, at) | {"unroutable_since": None, "first_due_at": None, "cause": ""}
            pending = Job.objects.using(using).filter(pk=job_id, state__in=PENDING)
            # A job without a lane gets none here, because it may wait for other jobs.
            if not pending.filter(lane=None).update(**work):
                pending.update(**work, lane=job.lane, state=job.state)
            Tag.objects.using(using).filter(job_id=job_id).delete()
            failpoint("replace: row written")
        insert_tags({job_id: job.tags for job_id, job in self.replaced.items() if job.tags}, using=using)
        if wakes:
            wake(self.replaced.values(), using=using)

    def _after_older(self, job: NewJob) -> NewJob:
        older = self._older.get(job.id)
        return generation_order.after_older(job, older, using=self._using) if older else job


def _kept_expiry(due_at: datetime | None, expires_at: datetime | None, start: datetime) -> datetime | None:
    """Return the expiry for a replaced job that is now due at ``start``. It keeps at least as much time."""
    if due_at is None or expires_at is None or expires_at <= due_at:
        return None
    try:
        return max(expires_at, start + (expires_at - due_at))
    except OverflowError:
        return None
