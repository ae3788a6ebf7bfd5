"""Takes SQLite's write lock at the start of a transaction, while SQLite is still willing to wait for it.

This module must not import models, because ``transactions.py`` imports it.
"""

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_backwave.store.database.open_transactions import (
    is_testcase_block,
    needs_commit,
)

#: A no-op UPDATE, which makes SQLite take the write lock.
_TAKE_WRITE_LOCK = 'UPDATE "django_backwave_job" SET "state" = "state" WHERE 0'


def take_sqlite_write_lock(using: str) -> None:
    """On SQLite, take the write lock for the open transaction, if there is one. Call it before any read.

    SQLite waits for that lock only if the transaction has read nothing yet. Otherwise it fails immediately.
    """
    connection = connections[using]
    if (
        connection.vendor == "sqlite"
        and needs_commit(connection)
        and not _can_skip_sqlite_write_lock(connection)
    ):
        with connection.cursor() as cursor:
            cursor.execute(_TAKE_WRITE_LOCK)


def _can_skip_sqlite_write_lock(connection: BaseDatabaseWrapper) -> bool:
    """Whether taking SQLite's write lock can be skipped.

    It can if BEGIN has already taken the lock, or inside a TestCase, where an extra query would upset
    ``assertNumQueries``.
    """
    if not connection.in_atomic_block or not connection.commit_on_exit:  # Django has sent no BEGIN
        return False
    mode = str(connection.settings_dict["OPTIONS"].get("transaction_mode")).upper()
    return mode in ("IMMEDIATE", "EXCLUSIVE") or any(map(is_testcase_block, connection.atomic_blocks))
