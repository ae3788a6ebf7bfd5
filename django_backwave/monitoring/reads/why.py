"""Finds out why a job does not run, in the order in which a claim would be stopped.

It reads no arguments, causes or messages, so everybody who may see a job may see the answer.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import cached_property, partial
from itertools import chain
from uuid import UUID

from django.db import OperationalError
from django.db.models import Case, Value, When

from django_backwave import conf
from django_backwave.amqp import reads as messages
from django_backwave.base.durations import seconds_between
from django_backwave.base.ids import made_at
from django_backwave.base.timestamps import to_utc
from django_backwave.base.why_messages import (
    for_celery,
    for_sqlite,
    for_write_lock,
    reason,
    with_pending_cancel,
)
from django_backwave.client import discovery
from django_backwave.core import celery
from django_backwave.core.bounds import LAST_ATTEMPT, SOON
from django_backwave.core.bridge import MESSAGES
from django_backwave.core.latches import Side
from django_backwave.core.outcome import (
    BUSY_CAUSE,
    CUT_OFF_MESSAGE,
    EXPIRED_CAUSE,
    HELD_BACK_CAUSE,
    NO_CONNECTION_CAUSE,
    NO_RUNNER_CAUSE,
    SLOW_RUNNER_CAUSE,
    SUPERSEDED_CAUSE,
)
from django_backwave.core.policy import UNROUTABLE_CAP
from django_backwave.core.states import FAILURES, GIVEN_UP, PENDING, UNFINISHED, AttemptOutcome, JobState
from django_backwave.core.steps import Kind, without_suffix
from django_backwave.core.tally import ABANDONED
from django_backwave.features.steps import reads as steps
from django_backwave.models import Attempt, Job, Key, Lease, Pause, Worker
from django_backwave.models.fields import by_instant
from django_backwave.models.job import JSON_COLUMNS, STATE_LABELS
from django_backwave.models.readable import skipping
from django_backwave.monitoring.reads import (
    discarded,
    key_waits,
    lane_waits,
    latches,
    limits,
    locks,
    sequences,
    wait_verdicts,
)
from django_backwave.monitoring.reads.lane_waits import Cause
from django_backwave.monitoring.reads.stalls import Movement
from django_backwave.reasons import Answer, Reason
from django_backwave.store.database import clock
from django_backwave.store.database.errors import lock_timed_out, took_too_long
from django_backwave.store.database.locking import has_row_locks
from django_backwave.store.database.timeouts import time_limit
from django_backwave.store.operate.pause import pauses
from django_backwave.store.reads import generations, lookups, outbox, queues, relatives
from django_backwave.store.reads.failures import last_errors
from django_backwave.store.reads.pauses import MOST_NAMED, age, paused

#: Seconds that one statement may take.
TIME_LIMIT = 2.0

#: The maximum number of jobs that are counted.
MOST_COUNTED = 10_000

#: These reasons say that nothing blocks the job, which is false while SQLite's write lock is held.
_NOTHING_HOLDS_IT = {"any-moment", "not-known"}


def explain(job_id: UUID, *, using: str, now: datetime | None = None) -> Answer:
    """Return an answer with at least one reason. After a timeout, it has the reasons found until then."""
    at, job = clock.read(using, now), None
    with collecting(using) as found:
        rows = Job.objects.using(using).filter(pk=job_id)
        job = rows.defer("cause", *JSON_COLUMNS).first()
        if job is not None and job.state in STATE_LABELS:
            found += reasons_of(job, at, using=using)
            if job.state in UNFINISHED:
                found[:] = on_sqlite(found, at, using=using)
        else:
            job = None
            found += [reason("unreadable")] if rows.exists() else _missing(job_id, at, using)
    name, state = (job.name, job.job_state) if job else (None, None)
    return Answer(id=job_id, database=using, name=name, state=state, at=at, reasons=tuple(found))


@contextmanager
def collecting(using: str) -> Iterator[list[Reason]]:
    """Yield a list to collect reasons in. A query that times out ends the block and adds a final reason."""
    found: list[Reason] = []
    try:
        with time_limit(TIME_LIMIT, using), skipping():
            yield found
    except OperationalError as error:
        if not (took_too_long(error) or lock_timed_out(error)):
            raise
        found.append(reason("no-answer", seconds=TIME_LIMIT))


def reasons_of(job: Job, at: datetime, *, using: str) -> Iterable[Reason]:
    """Return the reasons of a job whose row has been read."""
    return _Inquiry(job, at, using).reasons()


def on_sqlite(found: list[Reason], at: datetime, *, using: str) -> list[Reason]:
    """On SQLite, add a reason for a long-held write lock, and correct the advice to add workers."""
    if has_row_locks(using):
        return found
    if not locks.write_lock_lasts(TIME_LIMIT, using=using):
        return [for_sqlite(each) for each in found]
    others = [for_write_lock(each) for each in found if each.code not in _NOTHING_HOLDS_IT]
    lock = write_lock(TIME_LIMIT, at, using=using)
    if lock.act:
        return [lock, *others]
    return [*others, replace(lock, act=any(each.act for each in found if each.code in _NOTHING_HOLDS_IT))]


def write_lock(seconds: float, at: datetime | None, *, using: str) -> Reason:
    """Return the reason for a held write lock. While workers are alive, an atomic job probably holds it."""
    is_brief = lookups.live_workers(using=using, now=at)
    return reason("database-locked/brief" if is_brief else "database-locked", seconds=seconds)


def _missing(job_id: UUID, at: datetime, using: str) -> Iterator[Reason]:
    if found := outbox.undelivered(job_id, to=using):
        yield reason("on-its-way", database=found[0])
        yield from explain(job_id, using=found[0]).reasons
        return
    if (other := outbox.led_to(job_id, using=using)) != job_id:
        yield reason("no-row/key", database=using, job=str(other))
        return
    seconds = None
    with suppress(OverflowError):
        if job_id.version == 7 and made_at(job_id) <= at:
            seconds = age(made_at(job_id), at)
    explanation = reason("no-row" if seconds is None else "no-row/dated", database=using, seconds=seconds)
    yield for_celery(explanation) if conf.has_celery() else explanation
    for each in lookups.actions_on(job_id, limit=MOST_NAMED, using=using):
        wording, actor = ("operated", each.actor) if each.actor else ("operated/anonymous", None)
        yield reason(wording, actor=actor, verb=each.verb, result=each.result, seconds=age(each.at, at))


class _Inquiry:
    """Finds the reasons for one job's state at one point in time."""

    def __init__(self, job: Job, at: datetime, using: str) -> None:
        self.job, self.at, self.using = job, at, using
        self._is_celery = job.schema == celery.SCHEMA

    def reasons(self) -> Iterable[Reason]:
        job = self.job
        if job.state in PENDING and self._is_past(job.expires_at):
            return [reason("expiring", seconds=self._since(job.expires_at))]
        match job.job_state:
            case JobState.WAITING:
                return self._waiting() if job.lane is None else self._with_verdict(self._in_lane())
            case JobState.READY:
                return self._with_verdict(self._ready())
            case JobState.RUNNING:
                return self._lapsed() if self._is_past(job.lease_expires_at) else self._leased()
            case JobState.SUCCEEDED:
                return [reason("succeeded", seconds=self._since(job.finished_at))]
        return self._ended()

    def _with_verdict(self, reasons: Iterable[Reason]) -> Iterator[Reason]:
        """Yield ``reasons``, then the verdict on a long wait, unless a reason already calls for action."""
        act = False
        for each in reasons:
            act |= each.act
            yield each
        if not act:
            yield from self._verdict()

    def _verdict(self) -> Iterator[Reason]:
        job, seconds = self.job, seconds_between(self.job.due_at, self.at)
        moves = partial(self._movement.of_queue, job.queue)
        is_long = partial(wait_verdicts.is_too_long, job.queue)
        since = seconds_between(job.enqueued_at, self.at)
        if job.name in wait_verdicts.PUT_OFF and is_long(since, moves=moves(since, only_successes=True)):
            yield reason(wait_verdicts.PUT_OFF[job.name], seconds=since)
        elif job.state == JobState.READY:
            if is_long(seconds, moves=moves(seconds)):
                yield reason("late", queue=job.queue, seconds=seconds)
        elif is_long(seconds, moves=False):
            for wait in lane_waits.of_lane(job.queue, job.lane or "", self.at, using=self.using):
                if wait.cause is Cause.FULL and is_long(seconds, moves=not wait.stands_still):
                    yield replace(wait, age=seconds).behind()
                elif wait.cause is Cause.WORKERS and is_long(seconds, moves=moves(seconds)):
                    yield reason("late", queue=job.queue, seconds=seconds)

    def _since(self, timestamp: datetime | None) -> float | None:
        return age(timestamp, self.at)

    def _is_past(self, timestamp: datetime | None) -> bool:
        return timestamp is not None and to_utc(timestamp) <= self.at

    @cached_property
    def _movement(self) -> Movement:
        return Movement(self.at, self.using)

    @cached_property
    def _workers(self) -> list[Worker]:
        return lookups.live_workers(using=self.using, now=self.at)

    @cached_property
    def _able(self) -> list[Worker]:
        return [each for each in self._workers if each.serves(self.job.queue) and self.job.name in each.names]

    def _last_attempt(self) -> Attempt:
        """Return the record of the latest attempt, or an empty one."""
        rows = Attempt.objects.using(self.using).filter(job_id=self.job.pk, number=self.job.attempt)
        return next(iter(rows.only("outcome", "error_class")), Attempt())

    def _last_error(self) -> str:
        return last_errors([self.job], using=self.using).get(self.job.pk, "")

    @cached_property
    def _own_cause(self) -> str | None:
        """The package's own message with which the job's cause begins, if any. The rest may be secret."""
        texts = (
            EXPIRED_CAUSE,
            HELD_BACK_CAUSE,
            NO_RUNNER_CAUSE,
            SLOW_RUNNER_CAUSE,
            NO_CONNECTION_CAUSE,
            BUSY_CAUSE,
            SUPERSEDED_CAUSE,
            CUT_OFF_MESSAGE,
        )
        beginning = Case(*(When(cause__startswith=text, then=Value(text)) for text in texts))
        return Job.objects.using(self.using).filter(pk=self.job.pk).values_list(beginning, flat=True).first()

    # Ended without a success.

    def _ended(self) -> Iterator[Reason]:
        job = self.job
        is_discarded = job.state == JobState.CANCELLED and discarded.among([job.pk], using=self.using)
        if job.attempt >= LAST_ATTEMPT and not is_discarded:
            is_barrier = job.state == JobState.CANCELLED and job.cancel_requested_at is None
            yield reason("barrier" if is_barrier else "spent")
            return
        if job.key is not None and job.state == JobState.CANCELLED and self._own_cause == SUPERSEDED_CAUSE:
            yield reason("cancelled/superseded", actor=None, seconds=self._since(job.finished_at))
            return
        if is_discarded:
            yield self._discarded()
        else:
            yield self._cancelled() if job.state == JobState.CANCELLED else self._dead()
        if job.key is not None:
            other = generations.unfinished(job.queue, job.key, using=self.using)
            if other is not None and other.pk != job.pk:  # it may just have been requeued itself
                yield reason("key-busy", job=str(other.pk))
            elif (key := generations.row(job.queue, job.key, using=self.using)) and key.job_id != job.pk:
                yield self._newer(key)

    def _newer(self, key: Key) -> Reason:
        other = generations.states_of([key.job_id], using=self.using).get(key.job_id)
        state = other.state if other else key.settled_as
        label = JobState(state).label if state is not None and state in STATE_LABELS else None
        wording = "key-newer/superseded" if key.supersedes else "key-newer"
        explanation = reason(wording, job=str(key.job_id), state=label, pruned=other is None)
        # The remedy advises a discard, which only applies to dead letters.
        return explanation if self.job.state in GIVEN_UP else replace(explanation, remedy="")

    def _discarded(self) -> Reason:
        actions = lookups.actions_on(self.job.pk, using=self.using)
        actor = next((each.actor or None for each in actions if each.verb == "discard"), None)
        seconds = self._since(self.job.finished_at)
        return reason("discarded/by" if actor else "discarded", actor=actor, seconds=seconds)

    def _cancelled(self) -> Reason:
        job, asked = self.job, self.job.cancel_requested_at
        expired = job.expires_at and to_utc(job.expires_at) <= to_utc(job.finished_at or self.at)
        # A Celery task has its expiry in its message.
        if asked is None and job.expires_at is None and self._own_cause == EXPIRED_CAUSE:
            return reason("expired", seconds=self._since(job.finished_at))
        if asked is None and not expired and (found := latches.why_cancelled(job, using=self.using)):
            return found
        if asked is None and self._is_past(job.expires_at):
            return reason("expired", seconds=self._since(job.expires_at))
        # An older action belongs to a cancel that a requeue has undone.
        actors = [
            each.actor
            for each in lookups.actions_on(job.pk, using=self.using)
            if each.verb == "cancel" and asked and to_utc(each.at) >= to_utc(asked)
        ]
        actor = actors[-1] if actors else None
        return reason(
            "cancelled/by" if actor else "cancelled", actor=actor, seconds=self._since(job.finished_at)
        )

    def _dead(self) -> Reason:
        job, seconds = self.job, self._since(self.job.finished_at)
        if job.state == JobState.QUARANTINED:
            unreadable = job.unroutable_since is None
            if unreadable:
                kind = "/unreadable"
            elif self._own_cause == HELD_BACK_CAUSE:
                kind = "/step"
            else:
                kind = ""
            return reason(f"set-aside{kind}", unreadable=unreadable, seconds=seconds)
        keep = conf.seconds_or_none("KEEP_DEAD")
        until = None if keep is None or seconds is None else clock.after(self.at, keep - seconds)
        wording, error = "given-up/kept" if until else "given-up", self._last_error() or None
        if error == ABANDONED and self._own_cause == CUT_OFF_MESSAGE:
            wording = "given-up/shutdown"
        return reason(wording, until=until, failures=job.failures, error=error, seconds=seconds)

    def _in_lane(self) -> Iterator[Reason]:
        yield from chain(self._time(), self._pauses(), self._route(), self._spent(), self._locked())
        if self._able and all(each.limits is None for each in self._able):
            yield reason("old-workers")
        yield from limits.why_in_lane(self.job, self.at, using=self.using)

    def _waiting(self) -> Iterable[Reason]:
        if found := latches.why_waiting(self.job, self.at, using=self.using):
            too_long = chain(self._behind_key(), self._behind_sequence())
            return [*found, *too_long] if self._workers else [*found, reason("no-worker")]
        moved = Job.objects.using(self.using).filter(pk=self.job.pk).exclude(state=self.job.state)
        if moved.exists():
            return [reason("after-untold", seconds=0.0)]
        if relatives.of(self.job.pk, Side.PARENTS, with_order=True, using=self.using).exists():
            return [reason("after-untold/stranded", seconds=0.0)]
        return [reason("waiting")]

    def _behind_sequence(self) -> Iterator[Reason]:
        """Yield a reason if the job has waited too long for the head of its sequence."""
        own = Job.objects.using(self.using).filter(pk=self.job.pk)
        for wait in sequences.waits(own, self.at, most=1, using=self.using) if self.job.sequence else ():
            moves = self._movement.of_older_job(wait.head.job_id, wait.queue, wait.age)
            is_excused = wait.is_excused(self.at, pauses(names_of=discovery.names_of, using=self.using))
            if not is_excused and wait_verdicts.is_too_long(wait.queue, wait.age, moves=moves):
                yield wait.reason()

    def _behind_key(self) -> Iterator[Reason]:
        """Yield a reason if an unpaused replacement has waited too long for an older job of its key."""
        waits = key_waits.of_job(self.job.pk, self.at, using=self.using) if self.job.key is not None else []
        if not waits or any(self._pauses()):
            return
        for wait in waits:
            moves = self._movement.of_older_job(wait.older_id, wait.queue, wait.age)
            if wait_verdicts.is_too_long(wait.queue, wait.age, moves=moves):
                yield wait.reason()

    # Running.

    def _lapsed(self) -> Iterator[Reason]:
        wording = "lease-lapsed" if self._workers else "lease-lapsed/alone"
        explanation = reason(wording, worker=self.job.worker, seconds=self._since(self.job.lease_expires_at))
        yield self._with_pending_cancel(explanation)
        yield from self._locked()  # the sweep skips a locked row

    def _leased(self) -> Iterator[Reason]:
        explanation = self._running()
        # An unroutable job is claimed again before each hand-back.
        if explanation.code in ("claimed", "runner-starting"):
            yield from self._handed_back()
        yield self._with_pending_cancel(explanation) if explanation.code == "worker-silent" else explanation
        most = conf.threshold("max_running", self.job.queue)
        if (self._since(self.job.started_at) or 0.0) > most:
            hung = wait_verdicts.no_progress(Job.objects.using(self.using).filter(pk=self.job.pk), self.at)
            yield from (each for _, each in hung if each.values["seconds"] > most)

    def _with_pending_cancel(self, explanation: Reason) -> Reason:
        return explanation if self.job.cancel_requested_at is None else with_pending_cancel(explanation)

    def _running(self) -> Reason:
        job = self.job
        row = lookups.workers_named([job.worker], using=self.using).get(job.worker)
        if row is None:  # a worker deletes its row when it exits, even if a handler hangs
            return reason("worker-silent/gone", until=job.lease_expires_at, worker=job.worker, seconds=None)
        if (silence := seconds_between(row.seen_at, self.at)) >= lookups.SILENCE:
            return reason("worker-silent", until=job.lease_expires_at, worker=job.worker, seconds=silence)
        if job.cancel_requested_at is not None:
            return reason("stopping", worker=job.worker, seconds=self._since(job.cancel_requested_at))
        if job.started_at is None:
            code = "runner-starting" if self._own_cause == SLOW_RUNNER_CAUSE else "claimed"
            return reason(code, worker=job.worker)
        return reason("running", worker=job.worker, seconds=self._since(job.started_at))

    # Ready.

    def _ready(self) -> Iterator[Reason]:
        obstacle = None
        for obstacle in chain(self._time(), self._pauses(), self._route(), self._spent(), self._locked()):
            yield obstacle
        if obstacle is None:
            yield from self._turn()

    def _time(self) -> Iterator[Reason]:
        job, seconds = self.job, seconds_between(self.at, self.job.due_at)
        # Don't report a handed-back job as "due later": the advice to run it now wouldn't help.
        if seconds <= (UNROUTABLE_CAP if job.unroutable_since or job.first_due_at else 0):
            return
        last, due = self._last_attempt(), partial(reason, until=job.due_at, seconds=seconds)
        if job.expires_at and to_utc(job.expires_at) <= to_utc(job.due_at):
            yield due("due-too-late", until=job.expires_at)
        elif last.outcome in FAILURES and 0 < job.failures < job.max_attempts:
            wording, most = ("retry/celery", None) if self._is_celery else ("retry", job.max_attempts)
            yield due(wording, failures=job.failures, most=most, error=self._last_error())
        elif job.attempt and (wait := steps.waits([job.pk], using=self.using).get(job.pk)):
            if wait.kind == Kind.SLEEP:
                yield due("sleeping", step=without_suffix(wait.name))
            elif steps.was_woken(job.pk, wait.events, using=self.using):
                yield due("later")  # the event has arrived, but an operator has postponed the job since
            else:
                until = wait.until or job.due_at  # an operator may have made the job due before that
                left = max(0.0, seconds_between(self.at, until))
                step, event = without_suffix(wait.name), ", ".join(wait.events)
                yield due("receiving", step=step, event=event, until=until, seconds=left)
        else:
            yield due("snoozed" if last.outcome == AttemptOutcome.SNOOZED else "later")

    @cached_property
    def _pause_rows(self) -> list[Pause]:
        return lookups.pauses_of(self.job.queue, using=self.using)

    def _pauses(self) -> Iterator[Reason]:
        for pause in self._pause_rows:
            if pause.kind == Pause.Kind.QUEUE or self.job.name in discovery.names_of(pause.target):
                yield paused(pause, self.at)

    def _route(self) -> Iterator[Reason]:
        job, workers = self.job, self._workers
        if not workers:
            yield reason("no-worker")
        elif explanation := wait_verdicts.unserved(workers, job.queue, job.name):
            yield for_celery(explanation) if self._is_celery else explanation
        if job.queue == MESSAGES:
            yield from messages.why_unsent(job, self._able, self.at, using=self.using)
        yield from self._handed_back()

    def _handed_back(self) -> Iterator[Reason]:
        overdue = seconds_between(self.job.due_at, self.at)
        if self.job.lane is not None and overdue >= wait_verdicts.UNROUTABLE_IN_LANE:
            return
        if (seconds := self._since(self.job.unroutable_since)) is None:
            late = self._since(self.job.first_due_at)
            if late is not None and self._own_cause in (NO_CONNECTION_CAUSE, BUSY_CAUSE):
                yield reason("handed-back", seconds=late)
        elif self._own_cause in (NO_RUNNER_CAUSE, SLOW_RUNNER_CAUSE):
            yield reason("no-route/runner", seconds=seconds)
        else:
            until = clock.after(self.at, conf.seconds("UNROUTABLE_GRACE") - seconds)
            wording = "no-route/step" if self._own_cause == HELD_BACK_CAUSE else "no-route"
            yield reason(wording, until=until, seconds=seconds)

    def _spent(self) -> Iterator[Reason]:
        if self.job.attempt >= LAST_ATTEMPT:
            yield reason("spent")

    def _locked(self) -> Iterator[Reason]:
        if (holder := locks.lock_holder(self.job.pk, using=self.using)) is not None:
            yield reason("locked/by" if holder.pid else "locked", **holder._asdict())

    def _turn(self) -> Iterator[Reason]:
        live = Lease.objects.using(self.using).live(self.at).order_by(by_instant("lease_expires_at"))
        columns = ("id", "worker", "name", "started_at")
        leases = list(live.values_list(*columns, named=True)[:MOST_COUNTED])
        seconds = seconds_between(self.job.due_at, self.at)
        stalled = () if self._movement.of_queue(self.job.queue, seconds) else self._movement.stalled
        if busy := wait_verdicts.slots_busy(self._able, leases, self.at, stalled=stalled):
            yield busy
            yield from wait_verdicts.unleased(self._able)[:MOST_NAMED]
        targets = (each.target for each in self._pause_rows if each.kind == Pause.Kind.NAME)
        skipped = {name for target in targets for name in discovery.names_of(target)}
        ahead = queues.ahead_of(self.job, skipped, most=MOST_COUNTED, at=self.at, using=self.using)
        if ahead.value:
            yield reason("behind/many" if ahead.more else "behind", count=ahead.value, at_least=ahead.more)
        is_explained = bool(busy or ahead.value)
        # Checked first, to skip the queries of ``queue_preferred_to`` unless a worker uses --strict.
        is_strict = any(each.queues_before(self.job.queue) for each in self._able)
        if is_strict and (preferred := self._movement.preferred_to(self.job.queue)):
            yield reason("strict-order", queue=preferred)
        elif not is_explained and seconds < SOON and not ahead.more:
            yield reason("any-moment")
        elif not is_explained:
            names = sorted(each.name for each in self._able)
            yield reason("not-known", workers=names[:MOST_NAMED], seconds=seconds)
