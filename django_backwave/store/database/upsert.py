"""Inserts or updates rows by their primary key, on every database."""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from django.db import connections, transaction
from django.db.models import Model
from django.db.models.constants import OnConflict
from django.db.models.sql import InsertQuery

#: Rows per statement.
BATCH_SIZE = 400


def upsert[Row: Model](model: type[Row], rows: Sequence[Row], columns: Sequence[str], *, using: str) -> None:
    """Insert rows in the given order. If a row's id exists, lock that row and update its ``columns``.

    For rows that the caller has locked, this is several times quicker than ``bulk_update``.
    """
    targets = connections[using].features.supports_update_conflicts_with_target
    model._base_manager.using(using).bulk_create(
        rows,
        batch_size=BATCH_SIZE,
        update_conflicts=True,
        update_fields=columns,
        unique_fields=["pk"] if targets else None,
    )


def insert_new(rows: Sequence[Model], using: str) -> set[UUID]:
    """Insert the rows that don't exist yet, in the given order, and return the ids of the inserted rows.

    If another transaction has inserted the same id and not committed yet, this waits for that transaction.
    ``bulk_create(ignore_conflicts=True)`` can't be used, because it doesn't say which rows it has written.
    """
    if len(rows) > 1 and connections[using].features.can_return_rows_from_bulk_insert:
        return {UUID(str(id)) for (id,) in _insert_ignoring_conflicts(rows, using)}
    return {row.pk for row in rows if _insert_ignoring_conflicts([row], using) == 1}


def _insert_ignoring_conflicts(rows: Sequence[Model], using: str) -> Any:
    """Insert rows, skipping duplicates. Returns the inserted ids for several rows, or a count for one row."""
    options = rows[0]._meta
    query = InsertQuery(options.model, on_conflict=OnConflict.IGNORE)
    query.insert_values(options.concrete_fields, list(rows))
    compiler: Any = query.get_compiler(using)
    compiler.returning_fields = [options.pk] if len(rows) > 1 else None
    [(sql, params)] = compiler.as_sql()
    with transaction.mark_for_rollback_on_error(using=using), connections[using].cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if len(rows) > 1 else cursor.rowcount
