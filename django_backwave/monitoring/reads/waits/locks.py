"""Detects a long-held lock on a job's row, or on a whole SQLite database. Callers must set a timeout."""

from typing import NamedTuple
from uuid import UUID

from django.db import OperationalError, connections

from django_backwave.models import Job
from django_backwave.store.database.errors import is_lock_timeout, is_statement_timeout, may_have_been_applied
from django_backwave.store.database.locking import (
    has_row_locks,
    is_postgres,
    limit_lock_wait,
    lock_rows,
    skip_locked,
    write_transaction,
)
from django_backwave.store.database.open_transactions import needs_commit

#: A lock held for fewer seconds than this is assumed to be a worker's normal activity.
MIN_LOCK_SECONDS = 1.0


class LockHolder(NamedTuple):
    """The transaction that holds a lock. A field is None if the database doesn't reveal it."""

    pid: int | None = None
    application: str | None = None
    seconds: float | None = None


def find_lock_holder(job_id: UUID, *, using: str) -> LockHolder | None:
    """Return the transaction that keeps workers from locking a job's row, or None."""
    if is_postgres(using):
        return _postgres_lock_holder(job_id, using)
    # On MySQL, the only test is to lock the row. Skip it inside the caller's transaction, where the lock
    # would be kept until that transaction ends, and would itself block the job.
    if has_row_locks(using) and not needs_commit(connections[using]):
        return _mysql_lock_holder(job_id, using)
    return None


#: Finds the transaction that probably locks a job's row: the one whose id is in the row's ``xmax``, or else
#: the oldest other transaction that has locked any row of the jobs' table.
_LIKELY_HOLDER_SQL = f"""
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


def _postgres_lock_holder(job_id: UUID, using: str) -> LockHolder | None:
    with connections[using].cursor() as cursor:
        cursor.execute(_LIKELY_HOLDER_SQL, [job_id])
        named, pid, application, seconds = cursor.fetchone() or (False, None, None, 0.0)
    if seconds is not None and seconds < MIN_LOCK_SECONDS:
        return None
    # Confirm the guess by trying to lock the row. The query above also finds a foreign key's lock, which
    # doesn't block claims, and it can't identify a holder that locked the row inside a savepoint.
    if skip_locked(Job.objects.using(using).filter(pk=job_id), using=using).values_list("pk"):
        return None
    return LockHolder(pid, application, seconds) if named else LockHolder()


def _mysql_lock_holder(job_id: UUID, using: str) -> LockHolder | None:
    try:
        with write_transaction(using):
            list(lock_rows(Job.objects.using(using).filter(pk=job_id), using=using).values_list("pk"))
    except OperationalError as error:
        if is_lock_timeout(error) or is_statement_timeout(error):
            return LockHolder()
        if may_have_been_applied(error):  # any other error means that this user or server is read-only
            raise
    return None


def is_write_lock_held_for(seconds: float, *, using: str) -> bool:
    """Whether one transaction holds SQLite's write lock for ``seconds``. False on other databases.

    The only way to find out is to try to take the lock. If that succeeds, the lock is released immediately.
    """
    connection = connections[using]
    if connection.vendor != "sqlite" or needs_commit(connection):
        return False
    with limit_lock_wait(seconds, using), connection.cursor() as cursor:
        before = cursor.execute("PRAGMA data_version").fetchone()
        try:
            cursor.execute("BEGIN IMMEDIATE")
        except OperationalError as error:
            # Only a lock timeout counts, as another error may mean a read-only file. If the data has changed
            # meanwhile, several writers were taking turns, and no single transaction held the lock.
            return is_lock_timeout(error) and cursor.execute("PRAGMA data_version").fetchone() == before
        connection.rollback()
    return False
