"""Inserts many jobs, or their latches, in plain SQL: a model instance for each costs five times as much."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import batched, chain
from typing import Any
from uuid import UUID

from django.db import connections, transaction
from django.db.models import Model

from django_backwave.core import work
from django_backwave.core.latches import NewLatch
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Latch
from django_backwave.models.job import JSON_COLUMNS

#: The most rows of one statement.
BATCH = 2000


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs that were enqueued at this instant. Other columns get the model's default."""
    defaults = {
        field.attname: [field.get_default()] * len(jobs)
        for field in Job._meta.concrete_fields
        if not field.null
    }
    _insert(Job, defaults | work.columns(jobs, at), using)


def insert_latches(parents: Sequence[NewLatch], children: Sequence[UUID], if_failed: str, using: str) -> None:
    """Insert a latch for each pair of a parent and a child. Ids rise as parents come."""
    rows = [(child, if_failed, *parent) for child in children for parent in parents]
    names = ("child_id", "if_failed", "parent_id", "ended_as", "fresh")
    _insert(Latch, dict(zip(names, zip(*rows, strict=True), strict=True)), using)


def _insert(model: type[Model], columns: Mapping[str, Sequence[Any]], using: str) -> None:
    connection = connections[using]
    fields = [
        field
        for field in model._meta.concrete_fields
        if any(value is not None for value in columns.get(field.attname, ()))
    ]
    rows = list(zip(*(_prepared(field, columns[field.attname], using) for field in fields), strict=True))
    names = ", ".join(connection.ops.quote_name(str(field.column)) for field in fields)
    start = f"INSERT INTO {connection.ops.quote_name(model._meta.db_table)} ({names}) VALUES "
    marks = f"({', '.join(['%s'] * len(fields))})"
    with transaction.mark_for_rollback_on_error(using=using), connection.cursor() as cursor:
        for batch in batched(rows, min(BATCH, connection.ops.bulk_batch_size(fields, rows))):
            cursor.execute(start + ", ".join([marks] * len(batch)), list(chain.from_iterable(batch)))


def _prepared(field: Any, values: Sequence[Any], using: str) -> Sequence[Any]:
    """Return a column's values as the driver takes them. One that all rows share is converted once."""
    if field.attname in JSON_COLUMNS:  # they are text already
        return values
    connection = connections[using]
    if all(value is values[0] for value in values):
        return [field.get_db_prep_save(values[0], connection)] * len(values)
    return [field.get_db_prep_save(value, connection) for value in values]
