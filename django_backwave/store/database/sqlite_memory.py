"""Lets several threads use one SQLite database in memory, as a worker in a project's tests does.

Such connections share a cache and lock single tables. SQLite ignores their ``timeout`` for those locks, and
fails at once with "database table is locked". So the waiting is done here.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from django.db import OperationalError, transaction
from django.db.backends.signals import connection_created

from django_backwave.store.database.errors import table_is_locked

#: Milliseconds between two tries.
PAUSE = 2


def wait_for_tables() -> None:
    """Make each connection to a database in memory that opens from now on wait for locks, as on a file."""
    connection_created.connect(_prepare)


def _prepare(connection: Any, **_: Any) -> None:
    in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
    if in_memory and _patiently not in connection.execute_wrappers:
        # In front, because whoever has added a wrapper removes the last one.
        connection.execute_wrappers.insert(0, _patiently)


def _patiently(run: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """Repeat a statement until it gets its locks. SQLite takes them all before it changes a row."""
    connection = context["connection"]
    if sql in ("BEGIN", "BEGIN DEFERRED"):
        # Two transactions that have both read a table would each wait for the other before they write to it.
        sql = "BEGIN IMMEDIATE"
    params = list(params) if many else params
    # Without a transaction, a second try of executemany() would repeat the rows that the first has written.
    needs_transaction = many and not connection.connection.in_transaction
    with transaction.atomic(connection.alias) if needs_transaction else nullcontext():
        # Only the pauses count, as in SQLite's own wait, so a process that was stopped does not give up.
        waited = 0
        while True:
            try:
                return run(sql, params, many, context)
            except OperationalError as error:
                if not table_is_locked(error) or waited >= _timeout(connection):
                    raise
            time.sleep(PAUSE / 1000)
            waited += PAUSE


def _timeout(connection: Any) -> int:
    """Return for how many milliseconds the connection would wait for a file's lock."""
    return int(connection.connection.execute("PRAGMA busy_timeout").fetchone()[0])
