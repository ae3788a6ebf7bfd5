"""Makes the database refuse a part of an outcome."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import DataError, connection

from django_backwave.core.outcome import Succeeded
from django_backwave.models import Attempt

UNSTORABLE_TEXT = "unstorable"
UNSTORABLE_SUCCESS = Succeeded(f'"{UNSTORABLE_TEXT}"')


@contextmanager
def refusing_unstorable_text() -> Iterator[None]:
    """Refuse each statement that carries ``UNSTORABLE_TEXT``, as a trigger or a check constraint might."""

    def refuse(execute, sql, params, many, context):
        if UNSTORABLE_TEXT in repr(params):
            raise DataError("the value is not allowed")
        return execute(sql, params, many, context)

    with connection.execute_wrapper(refuse):
        yield


@contextmanager
def history_table_missing() -> Iterator[None]:
    """Give the history's table another name for a while."""
    quote = connection.ops.quote_name
    table, away = quote(Attempt._meta.db_table), quote("history_away")
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO {away}")
        try:
            yield
        finally:
            cursor.execute(f"ALTER TABLE {away} RENAME TO {table}")
