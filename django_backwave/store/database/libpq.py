"""Sends a write to PostgreSQL past the cursors of Django and psycopg, which take most of its processor time.

Only the writes that each Celery task and each step waits for go this way, and only if that hides them from
nothing that Django knows of. The connection, its transaction and the errors are Django's.
"""

from collections.abc import Iterable
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

#: libpq's status of a connection without a transaction, and of one in a sound transaction.
IDLE, IN_TRANSACTION = 0, 2

#: Its status of a statement that has succeeded without rows.
_COMMAND_OK = 1


def can_write(connection: Any, status: int) -> bool:
    """Whether the driver is psycopg 3, its connection has this status, and a cursor would add nothing.

    It would for a wrapper, for a query log, and for a backend that chooses a tenant's schema there.
    """
    pgconn = getattr(connection.connection, "pgconn", None)
    return (
        pgconn is not None
        and pgconn.transaction_status == status
        and not (connection.needs_rollback or connection.queries_logged)
        and all(map(_is_idle, connection.execute_wrappers))
        and type(connection)._cursor is BaseDatabaseWrapper._cursor  # type: ignore[attr-defined]
    )


def _is_idle(wrapper: Any) -> bool:
    """A wrapper of ours that stays on a connection says by ``is_idle()`` that it would do nothing now."""
    return hasattr(wrapper, "is_idle") and bool(wrapper.is_idle())


def write(connection: Any, sql: str, values: Iterable[object]) -> int:
    """Run SQL without rows, and return how many its last statement has written. Raises as a cursor does.

    Each ``%s`` gets a value as text, so the statement must know the value's type.
    """
    psycopg, raw = connection.Database, connection.connection
    with connection.wrap_database_errors:
        quoted = psycopg.pq.Escaping(raw.pgconn).escape_literal
        texts = [None if each is None else str(each).encode() for each in values]
        if b"\0" in b"".join(filter(None, texts)):  # libpq would cut the text off there
            raise psycopg.DataError("PostgreSQL text fields cannot contain NUL (0x00) bytes")
        literals = [b"NULL" if each is None else quoted(each) for each in texts]
        raw.pgconn.send_query(sql.encode() % tuple(literals))
        # As a cursor waits: signals interrupt it, and gevent goes on meanwhile.
        results = raw.wait(psycopg.generators.execute(raw.pgconn))
        for result in results:
            if result.status != _COMMAND_OK:
                error = psycopg.errors.error_from_result(result)
                # libpq's own errors, such as a lost connection, have no code.
                raise error if error.sqlstate else psycopg.OperationalError(str(error))
        return int(results[-1].command_tuples)
