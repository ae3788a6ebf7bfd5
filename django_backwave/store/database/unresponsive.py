"""Keeps an unresponsive shard from blocking a page, a command, or another shard's worker.

The server enforces statement timeouts, so they don't help if the server is frozen or unreachable. Instead, a
probe, which is a ``SELECT 1`` in a background thread, checks that the shard responds. Apart from the probe,
only the timeouts in the project's own ``OPTIONS`` limit a wait.
"""

import contextlib
import math
import os
import socket
import threading
from collections.abc import Iterator
from contextvars import copy_context
from functools import partial
from typing import Any

from django.db import OperationalError, connections

from django_backwave import conf, system

#: How long a shard may take to accept a new connection and to answer a query on it.
PROBE_TIMEOUT_SECONDS = 5.0

#: After a shard has answered a test query, it is assumed to be responsive for this long.
PROBE_CACHE_SECONDS = 2.0

#: The shorter timeout that replaces ``PROBE_TIMEOUT_SECONDS`` for a shard that didn't answer last time.
REPROBE_TIMEOUT_SECONDS = 0.5


def _now() -> float:
    from django_backwave.store.database import clock  # this module may load before the models

    return clock.monotonic()


class _ShardProbe:
    """Queries one shard in a background thread, which may hang. A process has one such thread per shard."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._deadline = self._answered_at = -math.inf
        self._is_unresponsive = False

    def is_responsive(self) -> bool:
        """Whether the shard responds in time. A quick refusal counts as a response."""
        with self._lock:
            if _now() - self._answered_at < PROBE_CACHE_SECONDS:
                return True
            if self._thread is None or not self._thread.is_alive():
                self._deadline = _now() + (
                    REPROBE_TIMEOUT_SECONDS if self._is_unresponsive else PROBE_TIMEOUT_SECONDS
                )
                # Copy the context variables to the thread, because a worker keeps its connect timeout in one.
                ask = partial(copy_context().run, self._send_query)
                self._thread = threading.Thread(target=ask, name="backwave-probe", daemon=True)
                self._thread.start()
            thread, until = self._thread, self._deadline
        thread.join(max(0.0, until - _now()))
        self._is_unresponsive = _now() - self._answered_at >= PROBE_CACHE_SECONDS
        return not self._is_unresponsive

    def _send_query(self) -> None:
        began, connection = _now(), connections[self._alias]
        # Bypass the pool: an exhausted pool says nothing about the server.
        options = {key: value for key, value in connection.settings_dict["OPTIONS"].items() if key != "pool"}
        connection.settings_dict = connection.settings_dict | {"OPTIONS": options}
        try:
            with connection.cursor() as cursor:
                cursor.execute("SELECT 1")
            self._answered_at = _now()
        except Exception:
            # A quick error, such as a refused login, shows that the server responds. A slow error is the
            # driver's own timeout, and doesn't count as a response.
            if _now() - began < REPROBE_TIMEOUT_SECONDS:
                self._answered_at = _now()
        finally:
            with contextlib.suppress(Exception):
                connection.close()


#: The shard probes, by process id and alias. A forked child needs new probes, as it inherits no threads.
_probes: dict[tuple[int, str], _ShardProbe] = {}


@contextlib.contextmanager
def fail_if_unresponsive(using: str) -> Iterator[None]:
    """Raise OperationalError if a shard doesn't respond. On PostgreSQL, keep checking during the block."""
    connection = connections[using]
    if using not in conf.shards() or connection.vendor == "sqlite":
        yield
        return
    probe, block_ended = _probes.setdefault((os.getpid(), using), _ShardProbe(using)), threading.Event()
    if not probe.is_responsive():
        raise OperationalError(f"The shard {using!r} has not answered for {PROBE_TIMEOUT_SECONDS:g} seconds.")

    def watch() -> None:
        while not block_ended.wait(PROBE_CACHE_SECONDS):
            if not probe.is_responsive() and not block_ended.is_set() and interrupt_connection(connection):
                return

    threading.Thread(target=watch, name="backwave-silence", daemon=True).start()
    try:
        yield
    except OperationalError:
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()  # otherwise a command would keep the dead connection
        raise
    finally:
        block_ended.set()


def interrupt_connection(connection: Any) -> bool:
    """Break a connection on which another thread is waiting for a reply, and return whether that worked.

    Only for PostgreSQL, whose driver waits forever if the network works but the server doesn't reply.
    """
    return (
        connection is not None
        and connection.vendor == "postgresql"
        and shutdown_socket(connection.connection)
    )


def shutdown_socket(raw: Any) -> bool:
    """Shut down the socket of a driver's connection, and return whether it had one."""
    if (duplicate := duplicate_socket(raw)) is None:
        return False
    with duplicate, contextlib.suppress(OSError):
        duplicate.shutdown(socket.SHUT_RDWR)
    return True


def duplicate_socket(raw: Any) -> socket.socket | None:
    """Return a duplicate handle for the socket of a driver's connection, or None if that is unavailable."""
    try:
        return system.duplicate_socket(raw.fileno())
    except Exception:  # the connection is closed, or the driver is PyMySQL
        return None
