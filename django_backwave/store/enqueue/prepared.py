"""Operations: that a prepared enqueue was carried out, once, or that it never will be.

The operation's row is written in the job's transaction. A repeat finds that row, or waits for it. Lock order:
operations, then keys, then jobs.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import IntegrityError, OperationalError, connections

from django_backwave.base.ids import made_at
from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.keys import Admission, OnConflict
from django_backwave.core.operation import (
    DEADLINE,
    DELIVERED,
    RESOLVED_CAUSE,
    SUCCEEDED_AND_PRUNED,
    Disposition,
    Resolution,
    prune_digest,
)
from django_backwave.core.states import JobState
from django_backwave.core.work import NewJob
from django_backwave.exceptions import CannotResolve, OperationExpired, OperationMismatch
from django_backwave.models import Job, Key, Operation
from django_backwave.store.database import clock
from django_backwave.store.database.errors import lock_timed_out, took_too_long
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import is_postgres, lock_wait, waiting, writing
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.store.database.transactions import committing
from django_backwave.store.database.upsert import insert_new
from django_backwave.store.enqueue.enqueue import refuse_foreign_transaction, refuse_never_due, work_of, write
from django_backwave.store.enqueue.unique import keys, result
from django_backwave.store.enqueue.unique.result import EnqueueResult


class Command(NamedTuple):
    """A prepared enqueue. Its id is the job's.

    ``digest`` says what is enqueued, however often that is asked for. ``plain``: that an enqueue without an
    operation may have written the job, under the same id. After ``deadline`` it is not carried out, and after
    ``known_until`` nothing is left to tell by.
    """

    job: NewJob
    digest: str
    deadline: datetime
    known_until: datetime
    plain: bool = False


class Carried(NamedTuple):
    """The result of a command. ``now``: whether this call enqueued it."""

    landed: EnqueueResult
    now: bool = False


def carry_out(command: Command, *, using: str, now: datetime | None = None) -> Carried:
    """Enqueue a prepared job unless that was done before, and return the result.

    Joins the caller's transaction, and leaves it usable whatever happens: an insert under the same id that is
    still open elsewhere is waited for. Raises OperationMismatch, OperationExpired, keys.Refused, and
    ForeignTransaction before any SQL.
    """
    refuse_foreign_transaction(using)
    with writing(using):
        row = _rows(command, using).first()
        if row is None:
            at = clock.read(using, now)
            if at > command.deadline:
                until = f"{command.deadline:%Y-%m-%d %H:%M:%S}"
                return _too_late(command, f"had the deadline {until} UTC, by the database's clock", using)
            if _may_be_pruned(command, using):
                return _too_late(command, "may have made a job that backwave_prune has deleted", using)
            refuse_never_due([command.job], at)
            if insert_new([_row(command, at)], using):
                landed = _enqueue(command, at, using, now)
                _record(command, landed, using)
                failpoint("operation: recorded")
                return Carried(landed, now=True)
            row = _found(command, using)
        return Carried(_landed(command, _checked(command, row), using))


def enqueue_by_key(
    jobs: Sequence[NewJob],
    command_of: Callable[[NewJob], Command],
    *,
    using: str,
    now: datetime | None = None,
) -> list[EnqueueResult]:
    """Enqueue jobs with keys as ``keys.enqueue`` does, so that each can be resolved afterwards.

    A new job proves its enqueue by its id. A replacement leaves no new id, so it gets an operation's row.
    """
    if not any(job.intent and job.intent.on_conflict is OnConflict.REPLACE for job in jobs):
        return keys.enqueue(jobs, using=using, now=now)
    with writing(using):
        landed = keys.enqueue(jobs, using=using, now=now)
        at = clock.read(using, now)
        # A conflict must fail here: ``resolve()`` may already have answered "not applied".
        Operation.objects.using(using).bulk_create(
            _row(command_of(job), at, end)
            for job, end in zip(jobs, landed, strict=True)
            if end.admission is Admission.REPLACE
        )
    return landed


def _may_be_pruned(command: Command, using: str) -> bool:
    """Whether ``backwave_prune`` may have deleted a plain enqueue's job sooner than ``known_until`` says."""
    if not command.plain:
        return False
    digests = prune_digest(), prune_digest(command.job.queue)
    prunes = Operation.objects.using(using).filter(digest__in=digests)
    return prunes.filter(deadline__gte=clock.after(made_at(command.job.id), DEADLINE)).exists()


def _too_late(command: Command, why: str, using: str) -> Carried:
    if (job := _job(command.job, using)) is not None:
        return Carried(_of_job(job))
    raise OperationExpired(
        f"Operation {command.job.id} {why}, and there is no record of it. This call has enqueued nothing; "
        "resolve() says whether an earlier one did. To enqueue the work now, prepare it again.",
        Disposition.UNKNOWN,
    )


def _enqueue(command: Command, at: datetime, using: str, now: datetime | None) -> EnqueueResult:
    """Enqueue the job under its id, unless an enqueue without an operation has done so."""
    job = command.job
    if job.intent is not None and (there := _job(job, using)) is not None:
        return _of_job(there)  # else it could be taken for a generation of somebody else's
    try:
        return _enqueue_by_key(job, using, now) if job.intent else _enqueue_plainly(job, at, using, now)
    except IntegrityError:  # it was enqueued meanwhile
        if (there := _job(job, using)) is None:
            raise
        return _of_job(there)


def _enqueue_plainly(job: NewJob, at: datetime, using: str, now: datetime | None) -> EnqueueResult:
    with committing(using):
        write([job], at, wakes=now is None, using=using)
    return result.EnqueueResult(Admission.NEW, job.id, None, job.name, at)


def _enqueue_by_key(job: NewJob, using: str, now: datetime | None) -> EnqueueResult:
    """Enqueue a job with a key; a generation that bears its id was begun by its own enqueue."""
    try:
        [landed] = keys.enqueue([job], using=using, now=now)
    except result.Refused as refused:
        landed = refused.landed
        if landed.job_id != job.id:
            raise
    return landed._replace(admission=Admission.NEW) if landed.job_id == job.id else landed


def _record(command: Command, landed: EnqueueResult, using: str) -> None:
    """Write the result into the operation's row, which is not committed yet."""
    created = landed.job_id == command.job.id
    _rows(command, using).update(job_id=landed.job_id, generation=landed.generation, created=created)


def _row(command: Command, at: datetime, landed: EnqueueResult | None = None) -> Operation:
    return Operation(
        id=command.job.id,
        digest=command.digest,
        recorded_at=at,
        deadline=command.deadline,
        job_id=None if landed is None else landed.job_id,
        generation=None if landed is None else landed.generation,
    )


def _rows(command: Command, using: str) -> Any:
    return Operation.objects.using(using).filter(pk=command.job.id)


def _found(command: Command, using: str) -> Operation:
    """Return the row that was there when this call's own was to be inserted.

    Avoid a lock if possible: on MySQL, all callers that waited share one, and two upgrades would deadlock.
    """
    row: Operation | None = _rows(command, using).first()
    # In a level stricter than READ COMMITTED a plain read may be of before the other's commit.
    return row or waiting(_rows(command, using), using=using).get()


def _checked(command: Command, row: Operation) -> Operation:
    if row.digest not in (command.digest, SUCCEEDED_AND_PRUNED, DELIVERED):
        raise OperationMismatch(
            f"Operation {row.pk} was recorded with other work: arguments or options differ. An id stands for "
            "one enqueue; prepare another one, which has an id of its own."
        )
    return row


def _landed(command: Command, row: Operation, using: str) -> EnqueueResult:
    """Return what is recorded. Raises OperationExpired for a tombstone."""
    job = command.job
    if row.job_id is None:
        raise OperationExpired(
            f"Operation {row.pk} was resolved as not applied, and so it never will be. To enqueue the work "
            "now, prepare it again.",
            Disposition.KNOWN_NOT_APPLIED,
        )
    verdict = Admission.NEW if row.created else Admission.RETURN
    settled_as = None if job.key is None else _settled_as(row.job_id, job.queue, job.key, using)
    return result.EnqueueResult(
        verdict, row.job_id, row.generation, job.name, to_utc(row.recorded_at), settled_as
    )


def _settled_as(job_id: UUID, queue: str, key: str, using: str) -> JobState | None:
    """Return how a job with a key has ended, as far as its key remembers."""
    last = Key.objects.using(using).filter(pk=Key.id_of(queue, key), job_id=job_id)
    state = last.values_list("settled_as", flat=True).first()
    return None if state is None else JobState(state)


def _job(job: NewJob, using: str) -> Job | None:
    """Return the job's row, if it was enqueued."""
    row = Job.objects.using(using).filter(pk=job.id).first()
    return None if row is None or _is_barrier(row) else row


def _of_job(job: Job) -> EnqueueResult:
    return result.EnqueueResult(Admission.NEW, job.pk, job.generation, job.name, to_utc(job.enqueued_at))


# Resolving.


def resolve(command: Command, *, timeout: float, using: str, now: datetime | None = None) -> Resolution:
    """Return whether a prepared enqueue was applied. If not, make sure that it never will be.

    Commits by itself, and waits up to ``timeout`` seconds for an insert that is still open elsewhere. Raises
    CannotResolve inside a transaction, and OperationMismatch.
    """
    if caller_has_transaction(connections[using]):
        raise CannotResolve(
            f"Operation {command.job.id} cannot be resolved while a transaction is open on {using!r}: a "
            "rollback would undo the answer. Call it after the block."
        )
    at = clock.read(using, now)
    if at > command.known_until:
        return _traces(command, using)
    try:
        with _with_lock_timeout(timeout, using):
            return _settle(command, at, using)
    except OperationalError as error:
        if lock_timed_out(error) or took_too_long(error):
            return Resolution.UNKNOWN
        raise


def is_applied(id: UUID, *, using: str) -> bool:
    """Whether the enqueue with this id has left its job, or a record of what it did. Only reads."""
    return (
        Job.objects.using(using).filter(pk=id, attempt__lt=LAST_ATTEMPT).exists()
        or Operation.objects.using(using).filter(pk=id, job_id__isnull=False).exists()
    )


def _traces(command: Command, using: str) -> Resolution:
    """Return what can still be told: that nothing is there says nothing any more."""
    row = _rows(command, using).first()
    if row is not None:
        return _resolution(_checked(command, row))
    return Resolution.UNKNOWN if _job(command.job, using) is None else Resolution.APPLIED


def _settle(command: Command, at: datetime, using: str) -> Resolution:
    if _may_be_pruned(command, using):
        return _traces(command, using)
    if not insert_new([_row(command, at)], using):
        return _resolution(_checked(command, _found(command, using)))
    failpoint("resolve: tombstone written")
    if command.plain and not insert_new([_barrier(command.job, at)], using):
        _record(command, _of_job(Job.objects.using(using).get(pk=command.job.id)), using)
        return Resolution.APPLIED
    return Resolution.NOT_APPLIED


def _resolution(row: Operation) -> Resolution:
    return Resolution.NOT_APPLIED if row.job_id is None else Resolution.APPLIED


def _barrier(job: NewJob, at: datetime) -> Job:
    """Return the row that makes an insert of the job fail which comes too late.

    It is cancelled, and its attempt is the last that there is: also sent back it would never run.
    """
    return Job(
        id=job.id,
        queue=job.queue,
        state=JobState.CANCELLED.value,
        attempt=LAST_ATTEMPT,
        enqueued_at=at,
        finished_at=at,
        cause=RESOLVED_CAUSE,
        **work_of(job, at),
    )


def _is_barrier(job: Job) -> bool:
    return job.attempt == LAST_ATTEMPT and job.cause == RESOLVED_CAUSE


@contextmanager
def _with_lock_timeout(seconds: float, using: str) -> Iterator[None]:
    """Open a transaction in which nobody's lock is waited for longer than this many seconds."""
    if is_postgres(using):  # it is said of a transaction, and not of a session that a pooler may share
        with committing(using), lock_wait(seconds, using):
            yield
    else:  # on SQLite the wait is at the beginning
        with lock_wait(seconds, using), committing(using):
            yield
