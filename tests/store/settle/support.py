"""Makes the write of an attempt's history fail."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connection

from django_backwave.models import Attempt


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
