"""Replaces a thread's connection, but never gives up one that works before its successor has answered.

A full server would give the place to another client, and a worker without connections loses its leases.
"""

from contextlib import suppress
from typing import Any

from django.db import connections

from django_backwave.store.database.cluster import takes_writes
from django_backwave.store.database.errors import spoils_connection
from django_backwave.worker.database import connect_timeout
from django_backwave.worker.database.connections import answers, drop_connection, is_old, keep, opened_at


def tidy(using: str) -> None:
    """Between two rounds: replace this thread's connection if it is old, and drop what DEBUG has kept."""
    connection = connections[using]
    connection.queries_log.clear()
    if connection.connection is not None and is_old(connection) and not connection.in_atomic_block:
        replace(using)


def after_error(error: BaseException, using: str) -> None:
    """Drop this thread's connection if the error has left it useless. After a timeout it still works."""
    if spoils_connection(error) or connections[using].in_atomic_block:
        drop_connection(using)


def replace(using: str) -> None:
    """Give this thread a new connection. If none can be opened, it keeps the old one, provided that works."""
    connection: Any = connections[using]
    if connection.vendor == "sqlite" or connection.settings_dict["OPTIONS"].get("pool"):
        drop_connection(using)  # a file refuses nobody, and a pool opens the successor itself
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
    """Take the driver's connection away from Django's, and return it."""
    raw, connection.connection = connection.connection, None
    connection.close()  # a backend, such as django-tenants', forgets here what it knew of the session
    return raw


def _works(connection: Any) -> bool:
    """Whether it answers and takes writes. After a switch-over, the old primary still answers."""
    with suppress(Exception):
        return answers(connection) and takes_writes(connection.alias)
    return False


def _close(raw: Any) -> None:
    with suppress(Exception):
        raw.close()
