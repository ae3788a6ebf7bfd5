"""Inserts many rows from column lists with raw SQL. Building model instances would take five times longer."""

from collections.abc import Mapping, Sequence
from itertools import batched, chain
from typing import Any

from django.db import connections, transaction
from django.db.models import Model

from django_backwave.models.fields import JSONTextField

#: The maximum number of rows per statement.
BATCH_SIZE = 2000


def insert_columns(model: type[Model], columns: Mapping[str, Sequence[Any]], using: str) -> None:
    """Insert rows that are given as one list of values per column. JSON values must be encoded strings."""
    connection = connections[using]
    fields = [
        field
        for field in model._meta.concrete_fields
        if any(value is not None for value in columns.get(field.attname, ()))
    ]
    rows = list(
        zip(*(_prepare_values(field, columns[field.attname], using) for field in fields), strict=True)
    )
    names = ", ".join(connection.ops.quote_name(str(field.column)) for field in fields)
    start = f"INSERT INTO {connection.ops.quote_name(model._meta.db_table)} ({names}) VALUES "
    marks = f"({', '.join(['%s'] * len(fields))})"
    with transaction.mark_for_rollback_on_error(using=using), connection.cursor() as cursor:
        for batch in batched(rows, min(BATCH_SIZE, connection.ops.bulk_batch_size(fields, rows))):
            cursor.execute(start + ", ".join([marks] * len(batch)), list(chain.from_iterable(batch)))


def _prepare_values(field: Any, values: Sequence[Any], using: str) -> Sequence[Any]:
    """Convert a column's values for the driver. A value that all rows share is converted only once."""
    if isinstance(field, JSONTextField):
        return values
    connection = connections[using]
    if all(value is values[0] for value in values):
        return [field.get_db_prep_save(values[0], connection)] * len(values)
    return [field.get_db_prep_save(value, connection) for value in values]
