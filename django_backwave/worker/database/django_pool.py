"""Django's connection pool on PostgreSQL, which a worker does without.

Slots keep their connections and lend them to each other anyway. A pool would hold idle ones, and on a full
server keep them from the poller and the heartbeat.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections


@contextmanager
def left_out() -> Iterator[None]:
    """Close this process's pools, and open plain connections within the block."""
    given = {}
    for connection in _pooled():
        connections[connection.alias].close()
        connection.close_pool()
        given[connection.alias] = connection.settings_dict["OPTIONS"]["pool"]
    for alias in given:  # only now, because an alias that was copied from another shares its OPTIONS
        connections.settings[alias]["OPTIONS"].pop("pool", None)
    try:
        yield
    finally:
        for alias in given:
            connections[alias].close()
        for alias, pool in given.items():
            connections.settings[alias]["OPTIONS"]["pool"] = pool


def renew() -> None:
    """Replace the connections that rest in pools, as a consumer's."""
    for connection in _pooled():
        if not connection.pool.closed:
            getattr(connection.pool, "drain", connection.close_pool)()  # psycopg-pool has it from 3.3 on


def _pooled() -> list[Any]:
    # New wrappers: those of the worker's own threads bypass the pool.
    aliases = [alias for alias, settings in connections.settings.items() if settings["OPTIONS"].get("pool")]
    return [each for each in map(connections.create_connection, aliases) if each.vendor == "postgresql"]
