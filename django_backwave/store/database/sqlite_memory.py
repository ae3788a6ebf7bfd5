"""Lets several threads share an in-memory SQLite database, as a worker in a project's tests does.

Such connections share a cache and lock individual tables. SQLite ignores ``timeout`` for those locks, and
fails immediately with "database table is locked". So this module does the waiting.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from django.db import OperationalError, transaction
from django.db.backends.signals import connection_created

from django_backwave.store.database.errors import is_table_locked
from django_backwave.store.database.execute_wrappers import install_execute_wrapper

RETRY_MILLISECONDS = 2


def enable_table_lock_waits() -> None:
    """Make new connections to an in-memory database wait for locks, as they would with a database file."""
    connection_created.connect(_install_retry_wrapper)


def _install_retry_wrapper(connection: Any, **_: Any) -> None:
    if connection.vendor == "sqlite" and connection.is_in_memory_db():
        install_execute_wrapper(connection, _retry_while_locked)


def _retry_while_locked(
    run: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    """Retry a statement until it gets its locks. That is safe: SQLite locks before it changes any row."""
    connection = context["connection"]
    if sql in ("BEGIN", "BEGIN DEFERRED"):
        # Take the write lock at BEGIN. Otherwise two transactions could both read a table, and then each
        # wait for the other's read lock in order to write.
        sql = "BEGIN IMMEDIATE"
    params = list(params) if many else params
    # Without a transaction, a second try of executemany() would repeat the rows that the first has written.
    needs_transaction = many and not connection.connection.in_transaction
    with transaction.atomic(connection.alias) if needs_transaction else nullcontext():
        # Count only the sleeps, as SQLite does, so that a process that was suspended doesn't time out.
        waited = 0
        while True:
            try:
                return run(sql, params, many, context)
            except OperationalError as error:
                if not is_table_locked(error) or waited >= _busy_timeout_ms(connection):
                    raise
            time.sleep(RETRY_MILLISECONDS / 1000)
            waited += RETRY_MILLISECONDS


def _busy_timeout_ms(connection: Any) -> int:
    """Return the connection's busy timeout in milliseconds."""
    return int(connection.connection.execute("PRAGMA busy_timeout").fetchone()[0])
