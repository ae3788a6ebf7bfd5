"""Turns off PostgreSQL's JIT for short queries, where compiling can take twenty times as long as running."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, transaction

from django_backwave.store.database.locking import is_postgres
from django_backwave.store.database.transactions import atomic_write


@contextmanager
def without_jit(using: str) -> Iterator[None]:
    """Turn off JIT compilation for the reads in the block. Any write in the block is rolled back.

    PostgreSQL's planner estimates a subquery's cost for every row, even if a CASE skips it for most rows.
    In a UNION of many SELECTs the estimate then exceeds ``jit_above_cost``, and each SELECT is compiled.
    """
    if not is_postgres(using):
        yield
        return
    with atomic_write(using):  # for its level: at SERIALIZABLE, even a read can conflict
        with connections[using].cursor() as cursor:
            cursor.execute("SET LOCAL jit = off")  # LOCAL, as a pooler may share the session with others
        yield
        # Roll back to undo SET LOCAL. Inside an outer transaction, it would otherwise outlast this block.
        transaction.set_rollback(True, using=using)
