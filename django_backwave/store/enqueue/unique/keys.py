"""Enqueue with a key: one job for each piece of logical work, however many ask for it at once.

Lock keys first, in the order of their ids, then their twins, then jobs. Code that locks jobs first, like the
pruner, must not wait for a key. An enqueue keeps its locks until the caller commits, so a returned or
replaced job can't start before it sees the caller's writes. A RUNNING job is never locked here, because its
worker must renew it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from itertools import batched, starmap
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import STEP_BACK
from django_backwave.core.keys import (
    FAR_BACK,
    LASTING,
    Admission,
    Call,
    Current,
    Intent,
    OnConflict,
    Standing,
    Window,
    decide,
    is_over,
    rewound,
)
from django_backwave.core.states import PENDING, TERMINAL, UNFINISHED, JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Key, Tag
from django_backwave.store import sequences
from django_backwave.store.common.end_columns import cancel_expired
from django_backwave.store.common.tags import insert_tags
from django_backwave.store.database import clock, compiled, held_keys
from django_backwave.store.database.compiled import Statement, inserting, updating
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import Moved, skip_locked, waiting, writing
from django_backwave.store.database.upsert import upsert
from django_backwave.store.enqueue.enqueue import (
    refuse_foreign_transaction,
    refuse_never_due,
    wake,
    work_of,
    write,
)
from django_backwave.store.enqueue.unique import generations, key_owners
from django_backwave.store.enqueue.unique.generations import Generation
from django_backwave.store.latches import add as shut
from django_backwave.store.latches import generation_order

#: Keys per statement.
BATCH = 400


class Landed(NamedTuple):
    """The result of an enqueue, with the job that it led to. ``generation`` is None without a key.

    ``settled_as``: how that one ended, None if it has not, or if its row was deleted by hand. ``job``: its
    row, if the enqueue has read all of that and has left it as it was. ``key``: the job's key, if that is
    longer than the one asked for.
    """

    admission: Admission
    job_id: UUID
    generation: int | None
    name: str
    enqueued_at: datetime
    settled_as: JobState | None = None
    job: Job | None = None
    key: str | None = None


class Refused(Exception):
    """An enqueue that its key does not admit: nothing of its batch was written.

    ``number``: which of them; ``earlier``: the one of the same batch that is in its way, if that is so.
    """

    def __init__(self, landed: Landed, number: int, earlier: int | None = None) -> None:
        super().__init__(landed, number, earlier)
        self.landed, self.number, self.earlier = landed, number, earlier


def enqueue(
    jobs: Sequence[NewJob],
    *,
    skip_refused: bool = False,
    copies: bool = False,
    using: str,
    now: datetime | None = None,
) -> list[Landed]:
    """Enqueue jobs with keys, all or none, and return their results in order.

    Joins the caller's transaction, and leaves it usable whatever happens. Raises Refused for the first one
    that its key does not admit, unless ``skip_refused`` leaves such jobs out. Raises ForeignTransaction
    before any SQL. ``copies``: they repeat old work, and so overtake nothing that is still in an outbox.
    """
    refuse_foreign_transaction(using)
    asked = jobs
    while True:
        with suppress(Moved), writing(using):
            sequences.lock((job.sequence for job in asked), using=using)
            jobs, rows, at = _lock_final_keys(asked, using, now)
            refuse_never_due(jobs, at)
            twins = _locked_twins(jobs, rows, at, using)
            failpoint("key: row locked")
            _rewind(jobs, rows, at, using, now)
            while True:
                plan = _Plan([copy(row) for row in rows], {job.id for job in jobs}, at, using, copies=copies)
                landed = [plan.add(n, job, skip_refused=skip_refused) for n, job in enumerate(jobs)]
                # One enqueue loses little by beginning again. A batch keeps its keys, or it might never end.
                if generations.hold(plan.held, using, savepoint=len(jobs) > 1):
                    break  # else one of them was claimed after it was read
            _refuse_unlatched(jobs, landed, using)
            plan.write(wakes=now is None)
            if twins:
                _write_twins(twins, plan, using)
            for job, end in zip(jobs, landed, strict=True):
                if end.admission is not Admission.NEW:
                    key_owners.log_doubtful_drop(job, plan.row(job.queue, _intent(job).key), end.job_id)
            ends = zip(landed, jobs, asked, strict=True)
            return [end if job is same else end._replace(key=job.key) for end, job, same in ends]


def _refuse_unlatched(jobs: Sequence[NewJob], landed: Sequence[Landed], using: str) -> None:
    """Raise Refused if a key leads to a job that does not wait for the parents that were asked for."""
    found = {each.job_id for each in landed} - {job.id for job in jobs}
    if found and jobs[0].after:
        early = shut.not_waiting_for(jobs[0].after, found, using=using)
        for number, each in enumerate(landed):
            # Only a copy from the admin can replace and have parents, whose outputs it was promised.
            lacks = each.admission is Admission.REPLACE and shut.parents_of(each.job_id, using=using) != {
                parent.id for parent in jobs[0].after
            }
            if lacks or each.job_id in early:
                raise Refused(each._replace(admission=Admission.UNLATCHED), number)


# The rows of the keys.


def _lock_final_keys(
    jobs: Sequence[NewJob], using: str, now: datetime | None
) -> tuple[Sequence[NewJob], list[Key], datetime]:
    """Do what ``_locked_rows`` does, and return the jobs too, with longer keys where needed."""
    rows, at = _locked_rows(jobs, using, now)
    if moved := key_owners.told_apart(jobs, rows, at, using):
        jobs, rows = moved, _locked_rows(moved, using, at)[0]
    if moved := key_owners.routed_apart(jobs, rows, using):
        jobs, rows = moved, _locked_rows(moved, using, at)[0]
    return jobs, rows, at


def _locked_rows(jobs: Sequence[NewJob], using: str, now: datetime | None) -> tuple[list[Key], datetime]:
    """Insert or lock the row of each key; return the rows, and the time of this enqueue.

    A row made now carries the first job that asked for it.
    """
    firsts: dict[UUID, NewJob] = {}
    for job in jobs:
        firsts.setdefault(Key.id_of(job.queue, _intent(job).key), job)
    if len(jobs) == 1 and connections[using].features.can_return_columns_from_insert:
        [(key_id, job)] = firsts.items()
        rows = list(starmap(Key, _lock_one(_first(key_id, job, clock.for_insert(using, now)), using=using)))
        held_keys.note(firsts, using=using)
        at = to_utc(rows[0].used_at)
    else:
        at = clock.read(using, now)
        lock((Key(**_first(key_id, job, at)) for key_id, job in firsts.items()), using)
        rows = [row for ids in batched(firsts, BATCH) for row in Key.objects.using(using).filter(pk__in=ids)]
    for row in rows:  # the id decides, whatever somebody has written into the texts
        row.queue, row.key = firsts[row.pk].queue, _intent(firsts[row.pk]).key
    return rows, at


def _rewind(
    jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str, now: datetime | None
) -> None:
    """Correct the windows of locked keys that were written while the database's clock was ahead."""
    ahead = {(row.queue, row.key): row for row in rows if _is_ahead(row, at)}
    if not ahead:
        return
    at = clock.read(using, now)  # the first reading came before the wait for the locks
    for job in jobs:
        window, row = _intent(job).window, ahead.get((job.queue, _intent(job).key))
        if row and _is_ahead(row, at) and not isinstance(window, Window):
            row.enqueued_at, row.occurrence = rewound(to_utc(row.enqueued_at), window, at), None
            _change(row.pk, {"enqueued_at": row.enqueued_at, "occurrence": None}, using=using)


def _is_ahead(row: Key, at: datetime) -> bool:
    return (to_utc(row.enqueued_at) - at).total_seconds() > STEP_BACK


@compiled.once
def _lock_one(values: dict[str, Any], *, using: str) -> Statement:
    """Do what ``lock`` does with one row, and return the row that is there."""
    names = [field.name for field in Key._meta.concrete_fields]
    return inserting([Key(**values)], or_update=["used_at"], returning=names, using=using)


def _first(key_id: UUID, job: NewJob, at: clock.When) -> dict[str, Any]:
    """Return the row of a key whose first generation is this job."""
    intent = _intent(job)
    return {
        "id": key_id,
        "queue": job.queue,
        "key": intent.key,
        "name": job.name,
        "generation": 1,
        "job_id": job.id,
        "enqueued_at": at,
        "forget_at": _end(intent.window, at),
        "used_at": at,
        "occurrence": _occurrence(intent),
        "written_at": at,
        "owner": key_owners.owner_to_store(intent),
    }


def _occurrence(intent: Intent) -> datetime | None:
    return intent.occurrence and to_utc(intent.occurrence)


def lock(rows: Iterable[Key], using: str) -> None:
    """Insert rows in the order of their ids; where there is one already, lock it and say that it was used.

    A concurrent insert of the same key makes this wait, not fail. Only the primary key is unique: with any
    other unique index MySQL would lock a gap, and block other keys.
    """
    rows = sorted(rows, key=lambda row: rank(row.pk, using))
    upsert(Key, rows, ["used_at"], using=using)
    held_keys.note((row.pk for row in rows), using=using)


def rank(key_id: UUID, using: str) -> bytes:
    """Return what ids of keys are sorted by, so that all are locked in the order of the database's index."""
    raw, connection = key_id.bytes, connections[using]
    if connection.vendor == "mysql" and connection.features.has_native_uuid_field:
        return raw[10:] + raw[8:10] + raw[6:8] + raw[4:6] + raw[:4]  # MariaDB begins at the end
    return raw


def _end(window: Window | float, start: Any) -> Any:
    """Return when a key may be forgotten whose last generation began at a ``clock.When``; None: never."""
    if window in LASTING:
        return None
    return start if isinstance(window, Window) else start + clock.span(window)


def _is_fresh(row: Key, own: Collection[UUID], at: datetime) -> bool:
    """Whether this enqueue has inserted a row. ``own``: the ids of its jobs."""
    # The instant tells it from one that an earlier call with the same ids has left.
    return row.job_id in own and to_utc(row.enqueued_at) == at


# Twins. If a queue or key is a ``(str, Enum)`` member, 0.2 keeps the key's row under ``Key.former_id_of``.
# An enqueue with such a member takes over what 0.2 has written there, and leaves a copy for it to find.

#: The ``settled_as`` of a twin that is only a copy; 0.2 clears it with each generation that it begins. It
#: lets a prune delete the twin, and 0.2 reports a pruned job as cancelled anyway if its key knows no better.
_COPY = JobState.CANCELLED.value


def _locked_twins(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> list[Key]:
    """Insert or lock the twins of locked keys, bring these ``rows`` up to date, and return the twins.

    Twins come after all keys, because whoever starts from a job's row locks only its key, and may enqueue it.
    """
    with_members = (job for job in jobs if type(job.queue) is not str or type(job.key) is not str)
    firsts = {Key.former_id_of(job.queue, _intent(job).key): job for job in with_members}
    ids = firsts.keys() - {row.pk for row in rows}
    if not ids:
        return []
    lock((Key(**_first(key_id, firsts[key_id], at)) for key_id in ids), using)
    own, by_text = {job.id for job in jobs}, {(row.queue, row.key): row for row in rows}
    found = (twin for batch in batched(ids, BATCH) for twin in Key.objects.using(using).filter(pk__in=batch))
    # One with other texts is another key's: that of the text "Queue.MAIL", or of the member's former value.
    twins = [twin for twin in found if (twin.queue, twin.key) in by_text]
    changed = {}
    for twin in twins:
        row = by_text[twin.queue, twin.key]
        is_fresh = _is_fresh(row, own, at)
        if not _is_fresh(twin, own, at) and (is_fresh or twin.settled_as != _COPY):
            changed[row.pk] = _take_over(twin, row, is_fresh=is_fresh)
    upsert(Key, list(changed.values()), _CHANGING, using=using)
    return twins


def _take_over(twin: Key, row: Key, *, is_fresh: bool) -> Key:
    """Give a key's row the later of both generations, and the later of both ends of a window."""
    ends = [each.forget_at for each in ([twin] if is_fresh else [twin, row])]
    if is_fresh or to_utc(twin.enqueued_at) > to_utc(row.enqueued_at):
        _copy(twin, row, settled_as=None)
    row.forget_at = None if None in ends else max(map(to_utc, ends))
    return row


def _write_twins(twins: Sequence[Key], plan: _Plan, using: str) -> None:
    for twin in twins:
        _copy(plan.row(twin.queue, twin.key), twin, settled_as=_COPY)
    upsert(Key, twins, _CHANGING, using=using)


def _copy(source: Key, target: Key, *, settled_as: int | None) -> None:
    for name in _CHANGING:
        setattr(target, name, getattr(source, name))
    target.settled_as = settled_as


# Deciding and writing.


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

    def landed(self, verdict: Admission) -> Landed:
        """Return the result of an enqueue that starts no generation."""
        if self.unfinished:
            first = self.unfinished[0]
            return Landed(verdict, first.job_id, first.number, first.name, first.enqueued_at)
        row = self.row
        return Landed(verdict, row.job_id, row.generation, row.name, to_utc(row.enqueued_at), self.ended)

    def could_run_later(self) -> list[UUID]:
        """Return the stored generations that a replacement must wait for, if it is a job of its own."""
        alive = [each for each in self.unfinished if each.new is None and not each.late]
        # One that has not started is waited for by the next.
        return [each.job_id for each in alive if each is alive[0] or each.standing is Standing.STARTED]

    def begin(self, job: NewJob, at: datetime, place: int) -> Landed:
        """Note a new generation, which is to be at this place among the jobs that are added."""
        row, number, intent = self.row, 1 if self.fresh else self.row.generation + 1, _intent(job)
        if not self.fresh:
            row.supersedes = row.supersedes or intent.window is Window.UNLESS_FAILED or None
        self.fresh, self.changed = False, self.changed or not self.fresh
        row.generation, row.job_id, row.name, row.enqueued_at = number, job.id, job.name, at
        row.settled_as = self.ended = None
        row.occurrence, row.owner = _occurrence(intent), key_owners.owner_to_store(intent, row.owner)
        self.unfinished.insert(0, Generation(job.id, number, job.name, at, Standing.PENDING, new=place))
        return Landed(Admission.NEW, job.id, number, job.name, at)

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
        self._keep_until(_end(window, to_utc(self.row.enqueued_at)))

    def _keep_until(self, end: datetime | None) -> None:
        until = self.row.forget_at
        if until is not None and (end is None or to_utc(until) < end):
            self.row.forget_at, self.changed = end, True


class _Plan:
    """Decides a batch of enqueues one by one, and collects their writes."""

    def __init__(
        self, rows: Sequence[Key], own: set[UUID], at: datetime, using: str, *, copies: bool
    ) -> None:
        """Read the generations. ``own``: the ids of the batch's jobs, one of which a row made now carries."""
        fresh = {row.pk for row in rows if _is_fresh(row, own, at)}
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

    def add(self, number: int, job: NewJob, *, skip_refused: bool) -> Landed:
        """Decide about an enqueue, and note what it writes. Raises Refused."""
        intent = _intent(job)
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
        if row.written_by is not None or not is_over(_intent(job), current):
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
            if job.expires is None and not _intent(job).drops_expiry:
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
            _change(changed[0].pk, {name: getattr(changed[0], name) for name in _CHANGING}, using=using)
        elif changed:
            upsert(Key, changed, _CHANGING, using=using)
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


@compiled.once
def _change(key_id: UUID, values: dict[str, Any], *, using: str) -> Statement:
    return updating(Key.objects.using(using).filter(pk=key_id), **values)


#: The columns of a key that an enqueue may change.
_CHANGING = (
    "name",
    "generation",
    "job_id",
    "enqueued_at",
    "forget_at",
    "settled_as",
    "occurrence",
    "written_at",
    "written_by",
    "owner",
    "supersedes",
)


def _intent(job: NewJob) -> Intent:
    if job.intent is None:
        raise ValueError(f"job {job.id} has no key, and this function needs one")
    return job.intent


# Keys in requeues, cancels, schedules and pruning.


def hold(
    job_ids: Iterable[UUID], *, among: Collection[int] = TERMINAL, using: str, now: datetime | None = None
) -> set[UUID]:
    """Lock the keys of jobs, and return those jobs of them that must not be sent back.

    It must not run while another generation of its key is unfinished; of several that are in the states
    ``among`` only the newest may. For the caller's transaction, before it locks the jobs.
    """
    keyed = _keyed(job_ids, using)
    if not keyed:
        return set()
    at = clock.read(using, now)
    rows: dict[UUID, Key] = {}
    for job in keyed:
        rows.setdefault(job.key_id, job.row(at))
    lock(rows.values(), using)
    busy: set[UUID] = set()
    for batch in batched(rows.values(), BATCH):
        either = generations.of_keys((row.queue, row.key) for row in batch)
        unfinished = Job.objects.using(using).filter(either, state__in=UNFINISHED)
        busy |= {Key.id_of(queue, key or "") for queue, key in unfinished.values_list("queue", "key")}
    refused = set()
    for job in keyed:
        if job.key_id in busy:
            refused.add(job.pk)
        elif job.state in among or job.state in UNFINISHED:  # it may have ended since that was read
            busy.add(job.key_id)
    return refused


def ids_of(job_ids: Iterable[UUID], *, among: Collection[int] = tuple(JobState), using: str) -> set[UUID]:
    """Return the ids of the keys of those jobs that are in these states."""
    jobs = Job.objects.using(using).filter(state__in=among, key__isnull=False).values_list("queue", "key")
    found = (row for batch in batched(job_ids, 5 * BATCH) for row in jobs.filter(pk__in=batch))
    return {Key.id_of(queue, key or "") for queue, key in found}


def lock_of_pending(job_ids: Iterable[UUID], *, using: str) -> None:
    """Lock the keys of jobs that wait to run. Call this before you lock the jobs.

    An enqueue locks both, the key first, and the caller's transaction may go on to enqueue that very work.
    """
    ids = ids_of(job_ids, among=PENDING, using=using)
    for batch in batched(sorted(ids, key=lambda key_id: rank(key_id, using)), BATCH):
        rows = Key.objects.using(using).filter(pk__in=batch).order_by("pk")
        list(waiting(rows, using=using).values_list("pk"))


def remember_outcomes(job_ids: Collection[UUID], *, using: str) -> set[UUID]:
    """Note on keys how jobs ended that are about to be deleted; return those that are to stay for now.

    It waits for nobody: a key that an enqueue holds keeps its job until the next time.
    """
    jobs = Job.objects.using(using).filter(pk__in=list(job_ids), key__isnull=False)
    keyed = {
        job: Key.id_of(job.queue, job.key or "")
        for job in jobs.only("state", "cause", "queue", "key").readable()
    }
    free, held = _lock_free(set(keyed.values()), using)
    leaving = []
    for job, key_id in keyed.items():
        row = free.get(key_id)
        if row is not None and row.job_id == job.pk:
            row.settled_as = generations.state_of_work(job).value
            leaving.append(row)
    Key.objects.using(using).bulk_update(leaving, ["settled_as"], batch_size=BATCH)
    return {job.pk for job, key_id in keyed.items() if key_id in held}


def held_by_others(jobs: Iterable[NewJob], *, using: str) -> set[UUID]:
    """Lock the existing keys of new jobs without waiting; return the jobs whose key somebody else holds."""
    key_ids = {job.id: Key.id_of(job.queue, job.key) for job in jobs if job.key is not None}
    _, held = _lock_free(set(key_ids.values()), using)
    return {job_id for job_id, key_id in key_ids.items() if key_id in held}


def may_pass_on(job_id: UUID, queue: str, key: str, *, using: str) -> bool:
    """Lock a key without waiting, and return whether that has worked and this job is its newest."""
    free, _ = _lock_free({Key.id_of(queue, key)}, using)
    return any(row.job_id == job_id for row in free.values())


def _lock_free(key_ids: set[UUID], using: str) -> tuple[dict[UUID, Key], set[UUID]]:
    """Lock the keys that nobody holds; return their rows, and the ids of the other keys that exist."""
    free: dict[UUID, Key] = {}
    held: set[UUID] = set()
    for batch in batched(sorted(key_ids), BATCH):
        rows = Key.objects.using(using).filter(pk__in=batch).only("job_id").readable()
        free |= {row.pk: row for row in skip_locked(rows.order_by("pk"), using=using)}
        held |= set(rows.values_list("pk", flat=True)) - free.keys()
    return free, held


class _Keyed(NamedTuple):
    """A job with a key."""

    pk: UUID
    state: int
    queue: str
    key: str
    name: str
    generation: int
    enqueued_at: datetime

    @property
    def key_id(self) -> UUID:
        return Key.id_of(self.queue, self.key)

    def row(self, at: datetime) -> Key:
        """Return a row for its key, in case somebody has deleted that row by hand."""
        return Key(
            id=self.key_id,
            queue=self.queue,
            key=self.key,
            name=self.name,
            generation=self.generation,
            job_id=self.pk,
            enqueued_at=self.enqueued_at,
            used_at=at,
        )


def _keyed(job_ids: Iterable[UUID], using: str) -> list[_Keyed]:
    """Return those of the jobs that have a key, newest generation first."""
    jobs = Job.objects.using(using).filter(pk__in=list(job_ids), key__isnull=False).order_by("-generation")
    return list(starmap(_Keyed, jobs.values_list(*_Keyed._fields)))
