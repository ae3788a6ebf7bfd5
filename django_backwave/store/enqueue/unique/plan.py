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
    """The state of a key during a batch. ``fresh``: it has no generation yet.

    ``ended``: how the last generation ended, None if it has not.
    """

    row: Key
    unfinished: list[Generation]
    ended: JobState | None
    fresh: bool
    changed: bool = False

    @classmethod
    def of(cls, row: Key, found: Sequence[Generation], *, fresh: bool) -> _Known:
        """Return what a key's row and its generations say."""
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
        """Return the stored generations that a replacement must wait for, if it is a job of its own."""
        alive = [each for each in self.unfinished if each.new is None and not each.late]
        # One that has not started is waited for by the next.
        return [each.job_id for each in alive if each is alive[0] or each.standing is Standing.STARTED]

    def begin(self, job: NewJob, at: datetime, place: int) -> EnqueueResult:
        """Note a new generation, which is to be at this place among the jobs that are added."""
        row, number, intent = self.row, 1 if self.fresh else self.row.generation + 1, intent_of(job)
        if not self.fresh:
            row.supersedes = row.supersedes or intent.window is Window.UNLESS_FAILED or None
        self.fresh, self.changed = False, self.changed or not self.fresh
        row.generation, row.job_id, row.name, row.enqueued_at = number, job.id, job.name, at
        row.settled_as = self.ended = None
        row.occurrence, row.owner = occurrence_of(intent), key_owners.owner_to_store(intent, row.owner)
        self.unfinished.insert(0, Generation(job.id, number, job.name, at, Standing.PENDING, new=place))
        return EnqueueResult(Admission.NEW, job.id, number, job.name, at)

    def is_written_after(self, call: Call | None, at: datetime) -> bool:
        """Whether an enqueue that was made after this one has written the work already.

        One that seems to be made far in the future says nothing about the order: its clock was wrong.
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
        """Note which enqueue has written the work, for as long as an earlier one may still arrive."""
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
        """Read the generations. ``own``: the ids of the batch's jobs, one of which a row made now carries."""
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
        """Return the row of a key, as the enqueues so far leave it."""
        return self._known[queue, key].row

    def add(self, number: int, job: NewJob, *, skip_refused: bool) -> EnqueueResult:
        """Decide about an enqueue, and note what it writes. Raises Refused."""
        intent = intent_of(job)
        known = self._known[job.queue, intent.key]
        if intent.on_conflict is not OnConflict.REPLACE:  # which gives it new work, and new time
            self._end_late(known)
        is_behind = known.is_written_after(intent.call, self._at)
        current = known.current(self._at)
        if current and is_behind and not self._repeats(job, known.row, current):
            current = current._replace(overtaken=True)
        verdict = decide(intent, current)
        if verdict is Admission.NEW:
            if intent.on_conflict is OnConflict.REPLACE:
                self._older[job.id] = known.could_run_later()
            landed = known.begin(job, self._at, len(self.news))
            self._begun[job.id] = number
            self.news.append(job._replace(generation=landed.generation))
        else:
            landed = known.landed(verdict)
            if verdict not in (Admission.RETURN, Admission.REPLACE):
                if skip_refused:
                    return landed
                raise Refused(landed, number, self._begun.get(landed.job_id))
            self._meet(job, known, verdict)
        if verdict is not Admission.RETURN and not is_behind and not self._copies:
            known.sign(intent.call, self._at)
        known.remember(intent.window)
        is_untouched = landed.job_id not in self.replaced and landed.job_id not in self._late
        return landed._replace(job=self._read.get(landed.job_id)) if is_untouched else landed

    def _repeats(self, job: NewJob, row: Key, current: Current) -> bool:
        """Whether a job would be the next generation, with the arguments of a direct enqueue's.

        That one did not wait for the outbox's transaction, and may have started before its commit. Another
        run brings back nothing old, and sees what was written.
        """
        if row.written_by is not None or not is_over(intent_of(job), current):
            return False
        last = Job.objects.using(self._using).filter(pk=row.job_id)
        return job.payload in last.values_list(Job.as_stored("payload"), flat=True)

    def _end_late(self, known: _Known) -> None:
        """Cancel expired generations, so that an enqueue doesn't return a job that will never run."""
        late = {each.job_id for each in known.unfinished if each.late} - self.replaced.keys()
        if late:
            known.unfinished = [each for each in known.unfinished if each.job_id not in late]
            known.ended = JobState.CANCELLED if known.row.job_id in late else known.ended
            self._late |= late
            self.held |= late

    def _meet(self, job: NewJob, known: _Known, verdict: Admission) -> None:
        """Hold the generation that was found, if it has not started; replace what it is to do."""
        first = next(iter(known.unfinished), None)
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
        changed = [known.row for known in self._known.values() if known.changed]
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
    """Return the expiry of a replaced job that is now due at ``start``: it has no less time than it had."""
    if due_at is None or expires_at is None or expires_at <= due_at:
        return None
    try:
        return max(expires_at, start + (expires_at - due_at))
    except OverflowError:
        return None
