"""Detects a long-held lock on a job's row, or on a whole SQLite database. Callers must set a timeout."""

from typing import NamedTuple
from uuid import UUID

from django.db import OperationalError, connections

from django_backwave.models import Job
from django_backwave.store.database.errors import in_doubt, lock_timed_out, took_too_long
from django_backwave.store.database.locking import (
    has_row_locks,
    is_postgres,
    lock_wait,
    skip_locked,
    waiting,
    writing,
)
from django_backwave.store.database.open_transactions import needs_commit

#: A lock held for fewer seconds than this is assumed to be a worker's normal activity.
BRIEF = 1.0


class Holder(NamedTuple):
    """The transaction that holds a lock. A field is None if the database doesn't reveal it."""

    pid: int | None = None
    application: str | None = None
    seconds: float | None = None


def lock_holder(job_id: UUID, *, using: str) -> Holder | None:
    """Return the transaction that keeps workers from locking a job's row, or None."""
    if is_postgres(using):
        return _postgres(job_id, using)
    # MySQL would keep the trial lock until the caller's transaction ends, and so block the job itself.
    if has_row_locks(using) and not needs_commit(connections[using]):
        return _mysql(job_id, using)
    return None


#: Among other transactions that lock job rows, selects the one in the row's ``xmax``, or else the oldest.
_SUSPECT = f"""
    WITH held AS (SELECT * FROM pg_locks WHERE granted AND pid IS DISTINCT FROM pg_backend_pid())
    SELECT EXISTS (SELECT FROM held own WHERE own.pid = held.pid AND own.transactionid = j.xmax),
           held.pid, NULLIF(a.application_name, ''),
           extract(epoch FROM pg_catalog.clock_timestamp() - a.xact_start)::float8
      FROM "{Job._meta.db_table}" j
      JOIN held ON held.relation = j.tableoid AND held.mode IN ('RowShareLock', 'RowExclusiveLock')
      LEFT JOIN pg_stat_activity a ON a.pid = held.pid
     WHERE j.id = %s AND j.xmax::text <> '0'
     ORDER BY 1 DESC, 4 DESC LIMIT 1
"""


def _postgres(job_id: UUID, using: str) -> Holder | None:
    with connections[using].cursor() as cursor:
        cursor.execute(_SUSPECT, [job_id])
        named, pid, application, seconds = cursor.fetchone() or (False, None, None, 0.0)
    if seconds is not None and seconds < BRIEF:
        return None
    # Try the lock to be sure: a foreign key's lock stops no claim, and a savepoint hides the lock's holder.
    if skip_locked(Job.objects.using(using).filter(pk=job_id), using=using).values_list("pk"):
        return None
    return Holder(pid, application, seconds) if named else Holder()


def _mysql(job_id: UUID, using: str) -> Holder | None:
    try:
        with writing(using):
            list(waiting(Job.objects.using(using).filter(pk=job_id), using=using).values_list("pk"))
    except OperationalError as error:
        if lock_timed_out(error) or took_too_long(error):
            return Holder()
        if in_doubt(error):  # any other error means that this user or server is read-only
            raise
    return None


def write_lock_lasts(seconds: float, *, using: str) -> bool:
    """Whether one transaction holds SQLite's write lock for ``seconds``. False on other databases.

    The only way to find out is to try to take the lock. If that succeeds, the lock is released immediately.
    """
    connection = connections[using]
    if connection.vendor != "sqlite" or needs_commit(connection):
        return False
    with lock_wait(seconds, using), connection.cursor() as cursor:
        before = cursor.execute("PRAGMA data_version").fetchone()
        try:
            cursor.execute("BEGIN IMMEDIATE")
        except OperationalError as error:
            # Another error may mean a read-only file. A new data version means that writers are taking turns.
            return lock_timed_out(error) and cursor.execute("PRAGMA data_version").fetchone() == before
        connection.rollback()
    return False
