"""The connection that a worker's occasional work shares in turns: schedules, the tally, logs and so on.

Each kind of work has its own thread, so one that hangs doesn't block the others. The poller and the heartbeat
never use this connection, and never wait for it.
"""

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import connections

from django_backwave.worker import clock
from django_backwave.worker.database import connect_timeout, slot_connections
from django_backwave.worker.database.connections import IDLE_TIMEOUT_SECONDS, drop_connection
from django_backwave.worker.database.reconnect import refresh_connection, replace_connection
from django_backwave.worker.database.sessions import configure_worker_connection
from django_backwave.worker.watched import Watched

#: How long a thread waits for the shared connection before it opens a separate one.
TURN_TIMEOUT_SECONDS = 1.0

#: After urgent work, the connection stays open for this long. That is a little more than the scheduler's poll
#: interval, so the scheduler keeps the connection from one poll to the next.
KEEP_OPEN_SECONDS = 8.0

#: If the shared connection could not be opened for this long, all work counts as urgent, and makes a slot
#: give up a connection. The delay is long because, on a full server, that slot may never get one back.
URGENT_AFTER_SECONDS = 300.0


class SharedConnection:
    """A connection that opens at its first query, and closes after a few seconds without use."""

    def __init__(self, using: str, *, lease: float) -> None:
        self.using, self._lease = using, lease
        self._lock = threading.Lock()
        self._taken_at = math.inf  # when the current turn began
        self._connection: Any = None
        self._used_at, self._kept_until = clock.monotonic(), -math.inf

    @contextmanager
    def turn(self, watched: Watched | None = None, *, urgent: bool = False) -> Iterator[None]:
        """Lend the connection to this thread for the block.

        If the work is ``urgent`` and the server is full, a slot must give up a connection.
        """
        using, has_turn = self.using, self._acquire_connection()
        try:
            if has_turn and self._connection is not None:
                connections[using] = self._connection
                refresh_connection(using)
            else:
                configure_worker_connection(using, lease=self._lease)
            if watched is not None:
                watched.connection = connections[using]
            waits = urgent or clock.monotonic() - self._used_at >= URGENT_AFTER_SECONDS
            with connect_timeout.override(
                connect_timeout.ConnectWait(connect_timeout.BRIEF_SECONDS)
                if waits
                else connect_timeout.NO_WAIT
            ):
                yield
        finally:
            if watched is not None:
                # Clear this, or the watchdog might shut down the connection while another thread uses it.
                watched.connection = None
            if has_turn:
                self._release_connection(urgent=urgent)
            else:
                drop_connection(using)
            del connections[using]

    def _acquire_connection(self) -> bool:
        """Try to get exclusive use of the connection, and return whether that succeeded.

        If another thread has held the connection for long, it may be hung, so don't wait for it.
        """
        left = min(self._taken_at + TURN_TIMEOUT_SECONDS - clock.monotonic(), TURN_TIMEOUT_SECONDS)
        if has_turn := self._lock.acquire(timeout=max(0.0, left)):
            self._taken_at = clock.monotonic()
        return has_turn

    def _release_connection(self, *, urgent: bool) -> None:
        try:
            if connections[self.using].errors_occurred and connections[self.using].connection is not None:
                replace_connection(self.using)
            connection = self._connection = connections[self.using]
            connection.errors_occurred = False
            if not connection.allow_thread_sharing:
                connection.inc_thread_sharing()
            if connection.connection is not None:
                self._used_at = clock.monotonic()
                self._kept_until = self._used_at + KEEP_OPEN_SECONDS if urgent else self._kept_until
        finally:
            self._taken_at = math.inf
            self._lock.release()

    def close(self, *, if_idle: bool = False) -> None:
        """Close the connection unless a thread is using it.

        With ``if_idle``, close it only if it has been idle for a while, or if a thread that a full server has
        refused is waiting for a connection to be closed.
        """
        now = clock.monotonic()
        if (if_idle and now < self._kept_until) or not self._lock.acquire(blocking=False):
            return
        try:
            if self._connection is None or self._connection.connection is None:
                return
            if (
                not if_idle
                or now - self._used_at >= IDLE_TIMEOUT_SECONDS
                or slot_connections.accept_close_request()
            ):
                with suppress(Exception):
                    self._connection.close()
        finally:
            self._lock.release()
