"""Sends a prepared write past the cursors of Django and psycopg, which cost six times as much as the rest.

Each Celery task waits for one such write, and so does each step.
"""

from collections.abc import Iterable
from typing import Any

#: libpq's status of a connection without a transaction.
IDLE = 0

#: Its status of a statement that has succeeded without rows.
_COMMAND_OK = 1


def can_write(connection: Any) -> bool:
    """Whether the driver is psycopg 3, no transaction is open, and Django has no observer of statements."""
    pgconn = getattr(connection.connection, "pgconn", None)
    return (
        pgconn is not None
        and pgconn.transaction_status == IDLE
        and not (connection.execute_wrappers or connection.queries_logged)
    )


def write(connection: Any, sql: str, values: Iterable[object]) -> int:
    """Run SQL that ends in an ``EXECUTE``, and return how many rows that has written. Raises as a cursor.

    Each ``%s`` gets a value as text, and the prepared statement knows its type. No value may contain NUL.
    """
    psycopg, pgconn = connection.Database, connection.connection.pgconn
    with connection.wrap_database_errors:
        quoted = psycopg.pq.Escaping(pgconn).escape_literal
        literals = [b"NULL" if each is None else quoted(str(each).encode()) for each in values]
        result = pgconn.exec_(sql.encode() % tuple(literals))
        if result.status == _COMMAND_OK:
            return int(result.command_tuples)
        error = psycopg.errors.error_from_result(result)
        # libpq's own errors, such as a lost connection, have no code.
        raise error if error.sqlstate else psycopg.OperationalError(str(error))
