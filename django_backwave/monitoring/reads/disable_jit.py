"""Turns off PostgreSQL's JIT for a bounded read. Compiling can take twenty times as long as the read."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, transaction

from django_backwave.store.database.locking import is_postgres


@contextmanager
def without_jit(using: str) -> Iterator[None]:
    """Turn off JIT compilation for the reads in the block. Any write in the block is rolled back.

    The planner charges a subquery to every row, also where a CASE skips it. In a union of many index ranges
    the estimate then passes ``jit_above_cost``, and each range is compiled separately.
    """
    if not is_postgres(using):
        yield
        return
    with transaction.atomic(using=using):
        with connections[using].cursor() as cursor:
            cursor.execute("SET LOCAL jit = off")  # local, because the session may belong to a pooler
        yield
        transaction.set_rollback(True, using=using)  # a released savepoint would keep the setting
