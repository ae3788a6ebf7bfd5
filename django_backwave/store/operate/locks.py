"""Locks all rows of an operation on several jobs, without waiting for one while it holds another.

Applications enqueue in an order of their own. An operation that locked in any fixed order would deadlock with
some of them, and the database might then fail the application's transaction.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import batched
from typing import Any
from uuid import UUID

from django.db import connections, transaction
from django.db.models import QuerySet

from django_backwave.core.states import PENDING
from django_backwave.models import Job, JobSequence, Key
from django_backwave.store import sequences
from django_backwave.store.common.sequence_rows import row_id_for
from django_backwave.store.database.locking import is_postgres, lock_rows, skip_locked, write_transaction
from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.store.enqueue.unique import existing_jobs, key_rows

#: After this many tries an operation takes its locks one by one, so that busy rows can't starve it.
MAX_TRIES = 20


@contextmanager
def lock_jobs(job_ids: Collection[UUID], *, using: str) -> Iterator[None]:
    """Open a transaction that locks jobs, and the keys of the pending ones."""
    key_ids = existing_jobs.read_key_ids(job_ids, among=PENDING, using=using) if len(job_ids) > 1 else set()
    with lock_without_deadlock(key_ids, job_ids, using=using):
        yield


@contextmanager
def lock_without_deadlock(
    key_ids: Collection[UUID],
    job_ids: Collection[UUID] = (),
    *,
    sequence_names: Collection[str] = (),
    using: str,
) -> Iterator[None]:
    """Open a transaction or savepoint, and lock these rows without waiting for one while holding another.

    If a row is locked, this rolls back, waits for that row, and tries again. MySQL can't release locks inside
    a caller's transaction, so there only the sequences are locked. The same goes for SQLite, a single row,
    and after ``MAX_TRIES``. The caller's block must therefore still lock the rows that it changes.
    """
    connection = connections[using]
    can_release = is_postgres(using) or (connection.vendor == "mysql" and not needs_commit(connection))
    blocked_row: QuerySet[Any] | None = None
    for _ in range(MAX_TRIES if can_release and max(len(key_ids), len(job_ids)) > 1 else 0):
        with write_transaction(using):
            if blocked_row is not None:
                list(lock_rows(blocked_row, using=using).values_list("pk"))
            blocked_row = _lock_until_blocked(sequence_names, key_ids, job_ids, using)
            if blocked_row is None:
                yield
                return
            transaction.set_rollback(True, using=using)
    with write_transaction(using):
        sequences.lock_sequences(sequence_names, using=using)
        yield


def _lock_until_blocked(
    sequence_names: Collection[str], key_ids: Collection[UUID], job_ids: Collection[UUID], using: str
) -> QuerySet[Any] | None:
    """Lock rows until one is held by another transaction; return a query for that row, or None."""
    sequence_ids = {row_id_for(name) for name in sequence_names}
    if (held := _lock_ids_until_blocked(JobSequence.objects.using(using), sequence_ids)) is not None:
        return held
    # Also lock the sequences that had no row to lock above, because all their jobs have ended.
    sequences.lock_sequences(sequence_names, using=using)
    if (held := _lock_ids_until_blocked(Key.objects.using(using), key_ids)) is not None:
        return held
    return _lock_ids_until_blocked(Job.objects.using(using), job_ids)


def _lock_ids_until_blocked(rows: QuerySet[Any], ids: Collection[UUID]) -> QuerySet[Any] | None:
    for batch in batched(ids, key_rows.BATCH_SIZE):
        free = skip_locked(rows.filter(pk__in=batch), using=rows.db).values_list("pk", flat=True)
        if held := list(rows.filter(pk__in=set(batch) - set(free)).values_list("pk", flat=True)[:1]):
            return rows.filter(pk__in=held)
    return None
