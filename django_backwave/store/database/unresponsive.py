"""Keeps a shard that doesn't answer from holding up a page, a command, or another shard's worker.

A statement's timeout is the server's work, so it doesn't help if the server is frozen or cut off.
Only the first answer is waited for in this way. After it, only the project's own ``OPTIONS`` limit a wait.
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

#: Seconds within which a shard must take a new connection, and answer a query on it.
ANSWER_IN = 5.0

#: Seconds for which an answer counts, and for which a shard that was silent is waited for again.
FRESH, BRIEFLY = 2.0, 0.5


def _now() -> float:
    from django_backwave.store.database import clock  # this module may load before the models

    return clock.monotonic()


class _Probe:
    """Asks one shard in a thread, which may hang. A process has only one such thread for a shard."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._until = self._answered_at = -math.inf
        self._is_silent = False

    def answers(self) -> bool:
        """Whether the shard answers in time. A refusal is an answer."""
        with self._lock:
            if _now() - self._answered_at < FRESH:
                return True
            if self._thread is None or not self._thread.is_alive():
                self._until = _now() + (BRIEFLY if self._is_silent else ANSWER_IN)
                ask = partial(copy_context().run, self._ask)  # a worker's context says how long to wait
                self._thread = threading.Thread(target=ask, name="backwave-probe", daemon=True)
                self._thread.start()
            thread, until = self._thread, self._until
        thread.join(max(0.0, until - _now()))
        self._is_silent = _now() - self._answered_at >= FRESH
        return not self._is_silent

    def _ask(self) -> None:
        began, connection = _now(), connections[self._alias]
        # A pool that is used up says nothing about the server.
        options = {key: value for key, value in connection.settings_dict["OPTIONS"].items() if key != "pool"}
        connection.settings_dict = connection.settings_dict | {"OPTIONS": options}
        try:
            with connection.cursor() as cursor:
                cursor.execute("SELECT 1")
            self._answered_at = _now()
        except Exception:
            if _now() - began < BRIEFLY:  # a later one is the driver's own timeout
                self._answered_at = _now()
        finally:
            with contextlib.suppress(Exception):
                connection.close()


#: By process id too, because a fork has no threads.
_probes: dict[tuple[int, str], _Probe] = {}


@contextlib.contextmanager
def unless_silent(using: str) -> Iterator[None]:
    """Raise OperationalError if a shard doesn't answer. On PostgreSQL, also if it stops within the block."""
    connection = connections[using]
    if using not in conf.shards() or connection.vendor == "sqlite":
        yield
        return
    probe, over = _probes.setdefault((os.getpid(), using), _Probe(using)), threading.Event()
    if not probe.answers():
        raise OperationalError(f"The shard {using!r} has not answered for {ANSWER_IN:g} seconds.")

    def watch() -> None:
        while not over.wait(FRESH):
            if not probe.answers() and not over.is_set() and cut(connection):
                return

    threading.Thread(target=watch, name="backwave-silence", daemon=True).start()
    try:
        yield
    except OperationalError:
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()  # or a command would keep it after the shard is back
        raise
    finally:
        over.set()


def cut(connection: Any) -> bool:
    """Break a connection over which another thread waits for an answer; return whether that was possible.

    For PostgreSQL, whose driver waits forever where the network is well and the server says nothing.
    """
    return connection is not None and connection.vendor == "postgresql" and shut(connection.connection)


def shut(raw: Any) -> bool:
    """Do what ``cut`` does to the driver's connection."""
    if (twin := socket_of(raw)) is None:
        return False
    with twin, contextlib.suppress(OSError):
        twin.shutdown(socket.SHUT_RDWR)
    return True


def socket_of(raw: Any) -> socket.socket | None:
    """Return another handle for the socket of a driver's connection, or None if it has none to give."""
    try:
        return system.twin_socket(raw.fileno())
    except Exception:  # it is closed, or it is PyMySQL's
        return None
