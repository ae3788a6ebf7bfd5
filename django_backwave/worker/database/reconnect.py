"""Replaces a thread's connection. A working connection is closed only after its replacement is open.

Otherwise a full server could give the free place to another client, and the worker would lose its leases.
"""

from contextlib import suppress
from typing import Any

from django.db import connections

from django_backwave.store.database.cluster import takes_writes
from django_backwave.store.database.errors import spoils_connection
from django_backwave.worker.database import connect_timeout
from django_backwave.worker.database.connections import answers, drop_connection, is_old, keep, opened_at


def tidy(using: str) -> None:
    """Replace this thread's connection if it is old, and clear DEBUG's query log. Call between rounds."""
    connection = connections[using]
    connection.queries_log.clear()
    if connection.connection is not None and is_old(connection) and not connection.in_atomic_block:
        replace(using)


def after_error(error: BaseException, using: str) -> None:
    """Drop this thread's connection if the error has made it unusable. A timeout doesn't."""
    if spoils_connection(error) or connections[using].in_atomic_block:
        drop_connection(using)


def replace(using: str) -> None:
    """Give this thread a new connection. If none can be opened, keep the old one as long as it works."""
    connection: Any = connections[using]
    if connection.vendor == "sqlite" or connection.settings_dict["OPTIONS"].get("pool"):
        drop_connection(using)  # SQLite never refuses a connection, and a pool opens the replacement itself
        return
    old, born = connection.connection, opened_at(connection)
    _set_aside(connection)
    try:
        with connect_timeout.of(connect_timeout.NONE):
            connection.connect()
    except Exception:  # a receiver of ``connection_created`` may raise anything
        _close(_set_aside(connection))
        connection.connection = old
        keep(connection, born=born)
        if not _works(connection):
            drop_connection(using)
    else:
        _close(old)


def _set_aside(connection: Any) -> Any:
    """Remove the raw connection from Django's wrapper, and return it."""
    raw, connection.connection = connection.connection, None
    connection.close()  # lets a backend such as django-tenants reset its cached session state
    return raw


def _works(connection: Any) -> bool:
    """Whether the server responds and accepts writes. After a switchover, the old primary only responds."""
    with suppress(Exception):
        return answers(connection) and takes_writes(connection.alias)
    return False


def _close(raw: Any) -> None:
    with suppress(Exception):
        raw.close()
