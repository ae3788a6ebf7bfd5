"""The one connection with which a worker's occasional work takes turns: schedules, tally, logs and so on.

Each kind of work keeps its thread, so one that hangs holds up no other. The poller and the heartbeat never
use this connection, and never wait for it.
"""

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import connections

from django_backwave.worker import clock
from django_backwave.worker.database import connect_timeout, slot_connections
from django_backwave.worker.database.connections import IDLE_FOR, drop_connection
from django_backwave.worker.database.reconnect import replace, tidy
from django_backwave.worker.database.sessions import own_connection
from django_backwave.worker.watched import Watched

#: Seconds for which a thread waits for its turn, before it opens a connection for itself.
TURN_WITHIN = 1.0

#: Seconds for which it stays open after urgent work: a little more than from one look for schedules to the
#: next.
KEPT_FOR = 8.0

#: Seconds for which other work does without a connection on a full server, before it takes a slot's. That
#: slot may get none back, if other clients fill the server.
MODEST_FOR = 300.0


class SharedConnection:
    """Is opened by its first query, and closed when nobody has used it for a few seconds."""

    def __init__(self, using: str, *, lease: float) -> None:
        self.using, self._lease = using, lease
        self._lock = threading.Lock()
        self._taken_at = math.inf  # when the present turn began
        self._connection: Any = None
        self._used_at, self._kept_until = clock.monotonic(), -math.inf

    @contextmanager
    def turn(self, watched: Watched | None = None, *, urgent: bool = False) -> Iterator[None]:
        """Make it this thread's connection within the block. ``urgent``: a slot must make room for it."""
        using, has_turn = self.using, self._take_turn()
        try:
            if has_turn and self._connection is not None:
                connections[using] = self._connection
                tidy(using)
            else:
                own_connection(using, lease=self._lease)
            if watched is not None:
                watched.connection = connections[using]
            waits = urgent or clock.monotonic() - self._used_at >= MODEST_FOR
            with connect_timeout.of(
                connect_timeout.Patience(connect_timeout.BRIEF) if waits else connect_timeout.NONE
            ):
                yield
        finally:
            if watched is not None:
                watched.connection = None  # or the watchdog might cut it in another thread's turn
            if has_turn:
                self._end_turn(urgent=urgent)
            else:
                drop_connection(using)
            del connections[using]

    def _take_turn(self) -> bool:
        """Don't wait for a thread that has had its turn for long: it may hang for good."""
        left = min(self._taken_at + TURN_WITHIN - clock.monotonic(), TURN_WITHIN)
        if has_turn := self._lock.acquire(timeout=max(0.0, left)):
            self._taken_at = clock.monotonic()
        return has_turn

    def _end_turn(self, *, urgent: bool) -> None:
        try:
            if connections[self.using].errors_occurred and connections[self.using].connection is not None:
                replace(self.using)
            connection = self._connection = connections[self.using]
            connection.errors_occurred = False
            if not connection.allow_thread_sharing:
                connection.inc_thread_sharing()
            if connection.connection is not None:
                self._used_at = clock.monotonic()
                self._kept_until = self._used_at + KEPT_FOR if urgent else self._kept_until
        finally:
            self._taken_at = math.inf
            self._lock.release()

    def close(self, *, if_idle: bool = False) -> None:
        """Close it unless a thread has its turn. ``if_idle``: only if it is idle, or a slot needs room."""
        now = clock.monotonic()
        if (if_idle and now < self._kept_until) or not self._lock.acquire(blocking=False):
            return
        try:
            if self._connection is None or self._connection.connection is None:
                return
            if not if_idle or now - self._used_at >= IDLE_FOR or slot_connections.takes_request_for_room():
                with suppress(Exception):
                    self._connection.close()
        finally:
            self._lock.release()
