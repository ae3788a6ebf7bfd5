"""Deletes old jobs, operations, keys and workers, in bounded slices."""

from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime
from itertools import batched, repeat
from uuid import UUID

from django.db import IntegrityError, OperationalError, connections, models
from django.db.models import Case, Exists, ForeignObjectRel, OuterRef, Q, QuerySet, When
from django.db.models.lookups import Exact, IsNull

from django_backwave.base.timestamps import to_utc
from django_backwave.core.operation import DEADLINE, REMEMBERED, prune_digest
from django_backwave.core.states import REQUEUEABLE, TERMINAL, UNFINISHED, JobState
from django_backwave.models import Consumer, Job, Key, Latch, Operation, Worker
from django_backwave.models.fields import by_instant
from django_backwave.models.readable import Readable
from django_backwave.store.common.end_columns import DISCARDED
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.database import clock
from django_backwave.store.database.errors import lock_timed_out, lost_deadlock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import has_row_locks, lock_wait, skip_locked, writing
from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.store.enqueue.unique.existing_jobs import remember_outcomes
from django_backwave.store.latches.pin_parents import refuse_pinned
from django_backwave.store.latches.queries import any_of, column_of
from django_backwave.store.latches.sweep import give_up

#: How many rows one slice of a prune deletes at most.
SLICE = 500

#: Seconds of silence after which a worker's row is dropped.
WORKER_SILENCE = 24 * 3600.0

#: No job is kept longer than this many seconds, a thousand years: the calendar has a beginning.
LONGEST_KEEP = 1000 * 365 * 24 * 3600.0

#: Slices of jobs that somebody's rows protect which one prune steps over.
STEPS = 10

#: The old jobs that one statement searches, and the statements that a worker sends for each state. Jobs that
#: other apps protect are never deleted, and there may be millions.
WINDOW, LOOKS = 2000, 20

#: How many jobs are tried together where not all of a slice can go.
PART = 25

#: Seconds that a prune waits for a lock on rows of other apps: less than until anybody looks for a deadlock.
LOCK_WAIT = 0.2

#: A prune stops after this many lock timeouts, because its worker can't claim or settle meanwhile.
MOST_WAITS = 5

#: A worker's prune stops after this many refused deletes: an unknown table may point at every old job.
MOST_REFUSALS = 300

#: Called with the ids of locked jobs, in the transaction that then deletes them.
type Note = Callable[[list[UUID]], None] | None

_DONE = (JobState.SUCCEEDED, JobState.CANCELLED)
_DEAD = (JobState.DEAD_LETTERED, JobState.QUARANTINED)


@dataclass(slots=True)
class PruneFailures:
    """Counts the lock timeouts and refused deletes of one prune.

    ``most``: of refusals, None for any number. ``at``: when the job had ended that was tried last.
    """

    most: int | None
    waits: int = 0
    refusals: int = 0
    at: datetime | None = None

    @property
    def is_enough(self) -> bool:
        """Whether the prune should stop trying."""
        return self.waits >= MOST_WAITS or (self.most is not None and self.refusals >= self.most)

    def note(self, error: Exception, tried: list[UUID], using: str) -> None:
        """Record an error, and of the jobs that were tried, the oldest first."""
        if lock_timed_out(error) or lost_deadlock(error):
            self.waits += 1
        else:
            self.refusals += 1
        if self.is_enough:
            first = Job.objects.using(using).filter(pk__in=tried[:1])
            self.at = next(iter(first.values_list("finished_at", flat=True)), None)


@quarantining_unreadable
def prune(
    *,
    keep_done: float | None,
    keep_dead: float | None,
    limit: int = SLICE,
    past: dict[JobState, datetime] | None = None,
    looks: int | None = None,
    spared: Collection[str] = (),
    queues: Collection[str] = (),
    using: str,
    now: datetime | None = None,
) -> int:
    """Delete up to ``limit`` jobs that ended longer ago than they are kept; return how many.

    ``keep_done`` is for succeeded and cancelled jobs, ``keep_dead`` for dead-lettered and quarantined ones,
    in seconds; None keeps them forever. Their attempts go in the same transaction, and so does whatever
    another app's models hang on Job, by its own ``on_delete``; a job that it protects stays. Keys remember
    how their last job ended. Discarded jobs are kept for the longer of both times.

    ``past`` is how far the prunes before have come, written here for the next one; behind the last old job it
    begins again. ``looks``: how many times to look for each state, None: until there are enough, or no more.
    ``spared``: the job names whose succeeded jobs are left to ``keep_option.py``.
    """
    past = {} if past is None else past
    at, count, failures = clock.read(using, now), 0, PruneFailures(None if looks is None else MOST_REFUSALS)
    free = _unprotected(at, using) & in_queues(queues)
    for state, end in _ends(keep_done, keep_dead, at):
        old = Job.objects.using(using).filter(state=state.value, finished_at__lt=end)
        if not old.order_by(by_instant("finished_at")).values_list("state")[:1]:  # ORDER BY forces the index
            continue
        if state is not JobState.SUCCEEDED:
            give_up(old.filter(in_queues(queues)), using=using)
        if count < limit and not failures.is_enough:
            goes = free & _unless_kept(state, keep_dead, spared, at)
            count += prune_state(state, end, goes, limit - count, past, looks, failures, using)
    return count


def prune_state(
    state: JobState,
    end: datetime,
    free: Q,
    limit: int,
    past: dict[JobState, datetime],
    looks: int | None,
    failures: PruneFailures,
    using: str,
    note: Note = None,
) -> int:
    """Go through the old jobs of a state, a window at a time, until enough of them are deleted."""
    count = 0
    kept: list[UUID] = []
    for _ in repeat(None) if looks is None else range(looks):
        old = Q(state=state.value, finished_at__lt=end)
        if state in past:
            old &= Q(finished_at__gt=past[state])
        reach = _reach(old, using)
        window = old if reach is None else old & Q(finished_at__lte=reach)
        count += _delete_slice(window & free, limit - count, kept, failures, note, using=using)
        if failures.is_enough:
            if failures.at is not None:
                past[state] = to_utc(failures.at)
            break
        if count == limit:
            break
        if reach is None:
            past.pop(state, None)
            break
        past[state] = reach
        if len(kept) >= STEPS * limit:
            break
    return count


def _reach(old: Q, using: str) -> datetime | None:
    """Return when the last job of the first window ended, None if the old ones end before."""
    ends = Job.objects.using(using).filter(old).order_by(by_instant("finished_at"))
    last = ends.values_list("finished_at", flat=True)[WINDOW - 1 : WINDOW]
    return next((to_utc(at) for at in last if at is not None), None)


def prunable(
    *,
    keep_done: float | None,
    keep_dead: float | None,
    spared: Collection[str] = (),
    queues: Collection[str] = (),
    using: str,
    now: datetime | None = None,
) -> int:
    """Return how many jobs ``prune`` would delete gradually."""
    jobs = Job.objects.using(using).filter(in_queues(queues))
    olds = _old(keep_done, keep_dead, spared, clock.read(using, now), using)
    return sum(jobs.filter(old).count() for old in olds)


def in_queues(queues: Collection[str]) -> Q:
    """Return the condition that a job or key is in one of these queues; none means any."""
    return Q(queue__in=queues) if queues else Q()


def _old(
    keep_done: float | None, keep_dead: float | None, spared: Collection[str], at: datetime, using: str
) -> Iterator[Q]:
    """Yield what is old and can go, one state at a time."""
    free = _unprotected(at, using)
    for state, end in _ends(keep_done, keep_dead, at):
        yield Q(state=state.value, finished_at__lt=end) & free & _unless_kept(state, keep_dead, spared, at)


def _unless_kept(state: JobState, keep_dead: float | None, spared: Collection[str], at: datetime) -> Q:
    """Return the condition that a job has no time of its own. A discard doesn't shorten a dead letter's."""
    if state is JobState.SUCCEEDED and spared:
        return ~Q(name__in=spared)
    if state is not JobState.CANCELLED:
        return Q()
    if keep_dead is None:
        return ~DISCARDED
    return ~DISCARDED | Q(finished_at__lt=clock.after(at, -min(keep_dead, LONGEST_KEEP)))


def _ends(
    keep_done: float | None, keep_dead: float | None, at: datetime
) -> Iterator[tuple[JobState, datetime]]:
    """Yield until when jobs are old, one state at a time: so the index gives the oldest without a sort."""
    for states, keep in ((_DONE, keep_done), (_DEAD, keep_dead)):
        for state in states if keep is not None else ():
            yield state, clock.after(at, -min(keep or 0.0, LONGEST_KEEP))


def _unprotected(at: datetime, using: str) -> Q:
    """Return the condition that a job is ``unneeded``, and no prepared enqueue may ask how it has ended."""
    remembered = Operation.objects.using(using).filter(deadline__gt=clock.after(at, -REMEMBERED))
    return ~Q(Exists(remembered.filter(pk=OuterRef("pk")))) & unneeded(using)


def unneeded(using: str) -> Q:
    """Return the condition that no child may still read a job, and no row of another app protects it."""
    # A child that has not succeeded may still run, or be requeued.
    needed = (
        Latch.objects.using(using)
        .alias(state=column_of("child_id"))
        .filter(state__in=UNFINISHED | REQUEUEABLE)
    )
    # PostgreSQL takes a plain IS NULL for rare, and would then check and sort all old jobs.
    free = ~Q(Exact(Case(When(IsNull(any_of(needed, "parent_id"), True), then=0), default=1), 1))
    for relation in Job._meta.get_fields(include_hidden=True):
        if isinstance(relation, ForeignObjectRel) and relation.on_delete is models.PROTECT:
            rows = relation.related_model._base_manager.using(using)
            free &= ~Q(Exists(rows.filter(**{relation.field.name: OuterRef("pk")})))
    return free


def _delete_slice(
    old: Q, limit: int, kept: list[UUID], failures: PruneFailures, note: Note, *, using: str
) -> int:
    """Delete the oldest jobs, and skip those that other rows protect.

    That is written to ``kept``: to find it out, each job is tried.
    """
    count = 0
    for _ in range(STEPS):
        wanted = limit - count
        ended = Job.objects.using(using).filter(old).exclude(pk__in=kept).order_by("finished_at")[:wanted]
        ids, deleted = _delete_ended(ended, old, failures, note, using)
        count += deleted
        if deleted == wanted or len(ids) < wanted:
            break
        kept += ids
    return count


def _delete_ended(
    ended: QuerySet[Job], old: Q, failures: PruneFailures, note: Note, using: str
) -> tuple[list[UUID], int]:
    """Delete jobs that nobody has locked; return these, and how many of them could go.

    Django may refuse it, for RESTRICT or through more rows. Or a foreign key forbids it of which this process
    knows nothing: of an app that is not installed here, or not any more. PostgreSQL and SQLite say so at
    COMMIT, and not of which job. Or somebody has locked a row of another app that hangs on one of them: to
    wait for that would hold up others, and close circles.
    """
    ids: list[UUID] = []
    if failures.is_enough:
        return ids, 0
    try:
        with writing(using):
            ids += skip_locked(ended, using=using).values_list("pk", flat=True)
            staying = remember_outcomes(ids, using=using)
            leaving = [pk for pk in ids if pk not in staying]
            if not leaving:
                return ids, 0
            with lock_wait(LOCK_WAIT, using) if has_row_locks(using) else nullcontext():
                if note is not None:
                    note(leaving)
                return ids, _delete_these(old, leaving, using)
    except (IntegrityError, OperationalError) as error:
        # InnoDB finds a deadlock before any timeout. Two prunes can have one: a DELETE may walk a small
        # table, and wait for the other's rows. A caller's transaction is lost then, and must be told.
        gave_way = lock_timed_out(error) or (lost_deadlock(error) and not needs_commit(connections[using]))
        if not (isinstance(error, IntegrityError) or gave_way):
            raise
        failures.note(error, ids, using)
        size = PART if len(ids) > PART else 1
        parts = batched(ids, size) if len(ids) > 1 else ()
        some = Job.objects.using(using).filter(old).order_by("finished_at")
        return ids, sum(
            _delete_ended(some.filter(pk__in=part), old, failures, note, using)[1] for part in parts
        )


def _delete_these(old: Q, ids: list[UUID], using: str) -> int:
    refuse_pinned(ids, using=using)
    # State and age again: where rows cannot be locked, one may have been requeued meanwhile.
    jobs = Job.objects.using(using).filter(old, pk__in=ids).only("pk")
    count = jobs.delete()[1].get(Job._meta.label, 0)  # what hangs on them first
    failpoint("prune: jobs deleted")
    return count


def note_early_prune(keep: float, *, queues: Collection[str], using: str, now: datetime) -> None:
    """Record that jobs will go sooner than the settings say, so that a missing one proves nothing.

    The record has the latest deadline of a plain enqueue whose job may go, and is kept as long as that.
    """
    if keep < DEADLINE + REMEMBERED:
        deadline = clock.after(now, DEADLINE - keep)
        Operation.objects.using(using).bulk_create(
            Operation(digest=prune_digest(queue), recorded_at=now, deadline=deadline)
            for queue in queues or [""]
        )


def prune_workers(*, using: str, now: datetime | None = None) -> int:
    """Delete the rows of workers and consumers that have been silent for a day; return how many."""
    silent = clock.after(clock.read(using, now), -WORKER_SILENCE)
    tables = (Worker.objects, Consumer.objects)
    return sum(rows.using(using).filter(seen_at__lt=silent).delete()[0] for rows in tables)


def prune_operations(*, limit: int = SLICE, using: str, now: datetime | None = None) -> int:
    """Delete up to ``limit`` operations whose deadline was over a day ago; return how many."""
    end = clock.after(clock.read(using, now), -REMEMBERED)
    old = Operation.objects.using(using).filter(deadline__lte=end).only("pk").readable()
    with writing(using):
        ids = list(skip_locked(old.order_by("deadline")[:limit], using=using).values_list("pk", flat=True))
        count = Operation.objects.using(using).filter(pk__in=ids).delete()[0] if ids else 0
        failpoint("prune: operations deleted")
    return count


# Keys.


def forget(
    *, limit: int = SLICE, queues: Collection[str] = (), using: str, now: datetime | None = None
) -> int:
    """Delete up to ``limit`` keys of which no job is left and whose window is over; return how many."""
    at = clock.read(using, now)
    count = 0
    # One state at a time: so the index gives those whose windows ended first without a sort.
    for state in sorted(TERMINAL):
        if count < limit:
            over = Q(settled_as=state.value, forget_at__lte=at) & in_queues(queues)
            count += len(_forget(over, "forget_at", limit - count, using))
    return count


def forget_idle(
    idle_for: float, *, queues: Collection[str] = (), using: str, now: datetime | None = None
) -> int:
    """Delete all keys, slice by slice, that nobody has asked for in this many seconds; return how many.

    Of these, too, no job must be left, and a window that has an end must be over.
    """
    idle = _idle(idle_for, clock.read(using, now)) & in_queues(queues)
    count, rest = 0, Q()
    # From one id to the next: an index on the last use would have to be written at each enqueue.
    while slice := _forget(idle & rest, "pk", SLICE, using):
        count, rest = count + len(slice), Q(pk__gt=slice[-1])
    return count


def forgettable(
    *, idle_for: float | None = None, queues: Collection[str] = (), using: str, now: datetime | None = None
) -> int:
    """Return how many keys ``forget``, and ``forget_idle`` if a time is given, would delete."""
    at = clock.read(using, now)
    old = Q(settled_as__isnull=False, forget_at__lte=at)
    if idle_for is not None:
        old |= _idle(idle_for, at)
    return _without_jobs(old & in_queues(queues), using).count()


def _idle(idle_for: float, at: datetime) -> Q:
    over = Q(forget_at=None) | Q(forget_at__lte=at)
    return over & Q(used_at__lte=clock.after(at, -idle_for))


def _forget(old: Q, order: str, limit: int, using: str) -> list[UUID]:
    """Delete the first keys that are old, pass over those that somebody holds; return their ids."""
    keys = _without_jobs(old, using).only("pk").readable().order_by(order)
    if not keys.values_list("pk")[:1]:  # the usual case, which needs no transaction
        return []
    with writing(using):
        ids = list(skip_locked(keys[:limit], using=using).values_list("pk", flat=True))
        if ids:
            _delete_keys(ids, using)
            failpoint("forget: keys deleted")
    return ids


def _delete_keys(ids: list[UUID], using: str) -> None:
    # One by one on MySQL: for several it may walk a small table, and waits for every locked row on its way.
    size = 1 if connections[using].vendor == "mysql" else len(ids)
    for batch in batched(ids, size):
        Key.objects.using(using).filter(pk__in=batch).delete()


def _without_jobs(old: Q, using: str) -> Readable[Key]:
    jobs = Job.objects.using(using).filter(key=OuterRef("key"), queue=OuterRef("queue"))
    return Key.objects.using(using).filter(old, ~Exists(jobs))
