"""Inserts many jobs, or their latches, with one statement."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any
from uuid import UUID

from django.db import connections

from django_backwave.core import work
from django_backwave.core.latches import NewLatch
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Latch
from django_backwave.store.postgres import arrays


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs with one statement and a few arrays. Model instances would take five times longer.

    A value that all jobs share is sent once. Other columns get the model's default.
    """
    connection = connections[using]
    quoted = connection.ops.quote_name
    given = work.enqueue_columns(jobs, at)
    selected: dict[str, str] = {}
    same: list[Any] = []
    differing: dict[str, str] = {}
    texts: list[str] = []
    for field in Job._meta.concrete_fields:
        column, kind = quoted(str(field.column)), arrays.column_type(field, using)
        values = given.get(field.attname) or [field.get_default()]
        if field.primary_key or values.count(values[0]) < len(values):
            selected[column] = column
            differing[column] = f"%s::{kind}[]"
            texts.append(_ARRAY_ENCODERS.get(kind, arrays.numbers)(values))
        else:
            selected[column] = f"%s::{kind}"
            same.append(values[0])
    sql = (
        f"INSERT INTO {quoted(Job._meta.db_table)} ({', '.join(selected)})"
        f" SELECT {', '.join(selected.values())}"
        f" FROM unnest({', '.join(differing.values())}) AS given({', '.join(differing)})"
    )
    with connection.cursor() as cursor:
        cursor.execute(sql, [*same, *texts])


def insert_latches(parents: Sequence[NewLatch], children: Sequence[UUID], if_failed: str, using: str) -> None:
    """Insert a latch (the row that makes a child wait for a parent) for each pair of parent and child.

    This is one statement. A child's latches get ascending ids in the order of ``parents``.
    """
    ids, ends, fresh = zip(*parents, strict=True)
    sql = f"""
        INSERT INTO {connections[using].ops.quote_name(Latch._meta.db_table)}
               (if_failed, child_id, parent_id, ended_as, fresh)
        SELECT %s::varchar, child, parent, ended_as, fresh
          FROM unnest(%s::uuid[]) AS child,
               unnest(%s::uuid[], %s::smallint[], %s::bool[])
               WITH ORDINALITY AS given(parent, ended_as, fresh, place)
         ORDER BY place"""
    with connections[using].cursor() as cursor:
        cursor.execute(
            sql,
            [
                if_failed,
                arrays.uuids(children),
                arrays.uuids(ids),
                arrays.numbers(ends),
                arrays.booleans(fresh),
            ],
        )


#: The array encoder for each column type. Every other type is encoded as numbers.
_ARRAY_ENCODERS: dict[str, Callable[[Any], str]] = {
    "uuid": arrays.uuids,
    "varchar": arrays.strings,
    "text": arrays.strings,
    "timestamp with time zone": arrays.timestamps,
}
