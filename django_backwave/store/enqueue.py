"""Enqueue: plain inserts on the jobs' connection, in whatever transaction the caller has open (G1)."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from datetime import datetime
from typing import Any

from django.conf import settings
from django.db import connections, transaction

from django_backwave import conf
from django_backwave.core import work
from django_backwave.core.states import READY, WAITING
from django_backwave.core.work import NewJob
from django_backwave.exceptions import ForeignTransaction, InvalidJob
from django_backwave.instants import to_utc
from django_backwave.models import Job
from django_backwave.store.database import clock, notify
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.locking import writing
from django_backwave.store.database.transactions import (
    committing,
    dispose_statement,
    follows_commit,
    in_transaction,
)
from django_backwave.store.engines import engine
from django_backwave.store.latches import shut
from django_backwave.store.tags import insert_tags

#: Rows per INSERT of ``insert_many``, and characters of payloads and headers; of one job it takes all.
#: MariaDB takes a statement of 16 MB as it comes, in which a character may have four bytes.
BATCH, BATCH_TEXT = 2000, 2**21


def insert_one(job: NewJob, *, using: str, now: datetime | None = None) -> datetime:
    """Insert a job and return when it was enqueued, by the database's clock, in UTC.

    Raises ForeignTransaction before any SQL if the caller's transaction is on another alias only, and
    InvalidJob for seconds of expiry that are over before the job is due. Commits nothing of the caller's: the
    job exists if and only if the caller's transaction commits.
    """
    refuse_foreign_transaction(using)
    # It is asked before where the INSERT does not tell: after a commit an error would say that it was none.
    # Seconds from now on need to know what "now" is, too; only there that is one round trip more.
    known = None
    if isinstance(job.expires, float | int) or not _returns(using):
        known = clock.read(using, now)
        refuse_never_due([job], known)
    row = Job(**Job.values_of(job, known or clock.instant(using, now)))
    # A job that is due now wakes idle workers, unless the clock is virtual.
    if job.run_after is None and now is None and notify.permitted(job.queue, using=using):
        row.enqueued_at = notify.NotifyingInstant(job.queue, known)
    # With tags it is two statements: all of it, or nothing, and no claim in between.
    with committing(using, savepoint=False) if job.tags else nullcontext():
        at = _insert(row, using, returning=known is None)
        if job.tags:
            passing("enqueue: row written")
            insert_tags({job.id: job.tags}, using=using)
    return known or to_utc(at)


def _returns(using: str) -> bool:
    """Whether an INSERT can say when it was."""
    # Without USE_TZ PostgreSQL returns local time, for RETURNING passes by the field's select_format.
    return connections[using].features.can_return_columns_from_insert and settings.USE_TZ


def _insert(row: Job, using: str, *, returning: bool) -> Any:
    """Insert a row as ``save`` does, and return when it was enqueued if that is asked for.

    ``save`` also writes each column that is NULL, and has each instant returned: a third more work in all.
    Like ``bulk_create``, this sends no signals of the model.
    """
    fields = [field for field in Job._meta.concrete_fields if getattr(row, field.attname) is not None]
    returned_fields = [Job._meta.get_field("enqueued_at")] if returning else []
    try:
        with transaction.mark_for_rollback_on_error(using=using):
            returned = Job._base_manager._insert(  # type: ignore[attr-defined] # what save() itself calls
                [row], fields=fields, returning_fields=returned_fields, using=using
            )
    except BaseException as error:
        dispose_statement(error, using)
        raise
    return returned[0][0] if returned else None


def insert_many(jobs: Sequence[NewJob], *, using: str, now: datetime | None = None) -> datetime:
    """Insert jobs, all or none, and return when they were enqueued.

    The clock is read once, so that the jobs come due in the order given.
    """
    refuse_foreign_transaction(using)
    at = clock.read(using, now)
    refuse_never_due(jobs, at)
    with committing(using, savepoint=False):
        write(jobs, at, using=using)
        if now is None:
            wake(jobs, using=using)
    return at


def insert_children(
    jobs: Sequence[NewJob], *, using: str, now: datetime | None = None
) -> tuple[Sequence[NewJob], datetime]:
    """Insert jobs that come after the same parents; return them with their state, and the instant.

    Raises InvalidJob for a parent that does not exist, and leaves the caller's transaction usable.
    """
    refuse_foreign_transaction(using)
    at = clock.read(using, now)
    refuse_never_due(jobs, at)
    with writing(using):
        jobs = write(jobs, at, using=using)
        wake(jobs, using=using)
    return jobs, at


def write(jobs: Sequence[NewJob], at: datetime, *, using: str) -> Sequence[NewJob]:
    """Insert jobs with their tags and latches in the open transaction. All must have the same parents."""
    if jobs and jobs[0].after and shut.for_new(jobs, using=using):
        jobs = [job._replace(state=WAITING) for job in jobs]
    for batch in _batches(jobs):
        engine(using).insert(batch, at, using)
    passing("enqueue: row written")
    insert_tags({job.id: job.tags for job in jobs if job.tags}, using=using)
    return jobs


def _batches(jobs: Sequence[NewJob]) -> Iterator[Sequence[NewJob]]:
    """Yield jobs as many at a time as one INSERT takes."""
    first = size = 0
    for number, job in enumerate(jobs):
        text = len(job.payload) + len(job.headers or "")
        size += text
        if first < number and (size > BATCH_TEXT or number - first == BATCH):
            yield jobs[first:number]
            first, size = number, text
    if jobs:
        yield jobs[first:]


def wake(jobs: Iterable[NewJob], *, using: str) -> None:
    """Wake idle workers for those jobs that are due at once."""
    notify.wake(
        {job.queue for job in jobs if job.run_after is None and (job.state == READY or job.lane)}, using=using
    )


def work_of(job: NewJob, at: datetime) -> dict[str, Any]:
    """Return the columns that say what a job does, when and how."""
    return {name: value for name, value in Job.values_of(job, at).items() if name not in work.IDENTITY}


def refuse_never_due(jobs: Iterable[NewJob], at: datetime) -> None:
    """Raise InvalidJob if a job that is enqueued at this instant would expire before it is due."""
    for job in jobs:
        # An expiry that is an instant was checked before.
        if (
            job.run_after
            and isinstance(job.expires, float | int)
            and clock.after(at, job.expires) <= job.run_after
        ):
            raise InvalidJob(
                f"expires of {job.name} counts from the enqueue, and is over before run_after: the job never "
                f"runs; got {job.expires:g} seconds. Give an instant that is later than run_after."
            )


def refuse_foreign_transaction(using: str) -> None:
    """Raise ForeignTransaction if a transaction is open on other aliases but not on the jobs'.

    A callback of one that has just committed on the jobs' may enqueue: that is the one which it belongs to.
    """
    if in_transaction(connections[using]) or conf.value("ALLOW_SEPARATE_TRANSACTION"):
        return
    known = connections.all(initialized_only=True)
    others = [connection.alias for connection in known if in_transaction(connection)]
    if others and not follows_commit(connections[using]):
        raise ForeignTransaction(
            f"A transaction is open on {others[0]!r}, but jobs are stored on {using!r}: the job would "
            f"be committed even if your transaction rolls back. Open transaction.atomic(using={using!r}) "
            f"as well, write using(outbox={others[0]!r}) for a job or using={others[0]!r} for a message, "
            'store jobs in that database (BACKWAVE["DATABASE"] or a router), or set '
            'BACKWAVE["ALLOW_SEPARATE_TRANSACTION"] to give up the guarantee.'
        )
