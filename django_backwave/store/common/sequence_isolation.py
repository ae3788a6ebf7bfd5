"""Keeps sequences in order (G20) at any isolation level of MariaDB and MySQL.

At REPEATABLE READ, the application's transaction silently misses what others have committed since its first
read. PostgreSQL raises an error in such a case. A locking read sees the newest rows, but at that level it
also locks the gaps between entries, which blocks the enqueues of other sequences.

So a transaction that is known to have that level frees no job, and leaves that to the sweep. The server
doesn't report a level that ``SET TRANSACTION`` has chosen for one transaction, so every other transaction
confirms with a locking read that a job is first before it frees it.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import batched
from typing import Any
from uuid import UUID

from django.db import connections

from django_backwave.models import SequenceEntry
from django_backwave.store.database.open_transactions import read_mysql_session_isolation

_READS_PER_STATEMENT = 100


def may_hide_old_snapshot(using: str) -> bool:
    """Whether a transaction on this database can read outdated rows without an error or any other sign."""
    return connections[using].vendor == "mysql"


def options_change_isolation(using: str) -> bool:
    """Whether the ``OPTIONS`` of a MySQL database set another level than READ COMMITTED."""
    connection: Any = connections[using]
    return bool(connection.vendor == "mysql" and connection.isolation_level != "read committed")


def leaves_freeing_to_sweep(using: str) -> bool:
    """Whether the transaction is known to have a level at which a locking read would lock gaps."""
    if options_change_isolation(using):
        return True
    connection = connections[using]
    return connection.vendor == "mysql" and read_mysql_session_isolation(connection) == "REPEATABLE READ"


def lock_first_entries(sequence_ids: Iterable[UUID], using: str) -> dict[UUID, UUID]:
    """Return the job of each sequence's first entry as it is now. Empty sequences are omitted."""
    rows = _lock_oldest_entries("sequence_id", sequence_ids, index="backwave_sequence_order", using=using)
    return {UUID(str(sequence_id)): UUID(str(job_id)) for _, sequence_id, job_id in rows}


def find_hidden_old_entries(job_ids: Collection[UUID], using: str) -> set[int]:
    """Return the former entries of requeued jobs that the snapshot doesn't show.

    Insert the jobs' new entries first. The search then ends at those, and doesn't lock the gap after them,
    into which all new jobs' entries go.
    """
    rows = _lock_oldest_entries("job_id", job_ids, index="backwave_sequence_job", using=using)
    visible = SequenceEntry.objects.using(using).filter(job_id__in=job_ids).values_list("pk", flat=True)
    return {entry_id for entry_id, _, _ in rows}.difference(visible)


def _lock_oldest_entries(column: str, values: Iterable[UUID], *, index: str, using: str) -> Iterator[Any]:
    """Lock and yield the entry with the lowest id for each value of a column, whatever the snapshot shows.

    The SQL is MySQL's, and names the index so that no other rows are locked.
    """
    connection, field = connections[using], SequenceEntry._meta.get_field("job_id")
    select_oldest = (
        f"(SELECT id, sequence_id, job_id FROM `{SequenceEntry._meta.db_table}` "
        f"FORCE INDEX ({index}) WHERE {column} = %s ORDER BY id LIMIT 1 FOR UPDATE)"
    )
    for batch in batched(sorted(values), _READS_PER_STATEMENT):
        with connection.cursor() as cursor:
            params = [field.get_db_prep_value(each, connection) for each in batch]
            cursor.execute(" UNION ALL ".join([select_oldest] * len(batch)), params)
            rows = cursor.fetchall()
        yield from rows
