"""Shares SQLite's single write lock: among a worker's threads, and with other processes.

Writers poll for SQLite's lock, so a few busy workers could keep a web request out until it fails with
"database is locked". After each write, a worker therefore pauses for as long as it held the lock, plus
several times its own wait. That leaves the lock free about half of the time, with any number of workers.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections

from django_backwave.store.database.execute_wrappers import temporary_execute_wrapper
from django_backwave.store.database.locking import has_row_locks
from django_backwave.worker import clock

#: Each second spent waiting for SQLite's lock adds this many seconds to the pause after the write.
PAUSE_PER_WAITED_SECOND = 4.0

MAX_PAUSE_SECONDS = 1.0

#: After this long, a thread writes without the ``WriteLock``. SQLite's own lock still protects the data.
LOCK_TIMEOUT_SECONDS = 1.0


class WriteLock:
    """Lets the threads of one worker write in turn on SQLite.

    That is quicker than polling for the database's lock. It is only an optimisation: after
    ``LOCK_TIMEOUT_SECONDS``, a thread writes without it.
    """

    def __init__(self, using: str) -> None:
        self._lock = None if has_row_locks(using) else threading.Lock()

    @contextmanager
    def hold(self, *, within: float = LOCK_TIMEOUT_SECONDS) -> Iterator[None]:
        """Hold the lock during the block. If it isn't free ``within`` this many seconds, run without it."""
        if self._lock is None:
            yield
            return
        acquired = self._lock.acquire(timeout=min(within, LOCK_TIMEOUT_SECONDS))
        try:
            yield
        finally:
            if acquired:
                self._lock.release()


class WriteThrottle:
    """Measures one thread's writes on SQLite, and computes how long the thread should pause afterwards."""

    def __init__(self, using: str) -> None:
        """On databases with row locks, nothing is measured, and the pause is always 0."""
        self._using = using
        self._needed = not has_row_locks(using)
        self._waited = 0.0  # seconds spent waiting for SQLite's lock
        self._locked_at: float | None = None  # when the lock was granted; None if nothing was written
        self._last_statement_at = 0.0  # when the latest statement ended
        self._pause_seconds = 0.0

    @contextmanager
    def measure_writes(self) -> Iterator[None]:
        """Measure how long the block waits for SQLite's write lock, and how long it holds the lock."""
        if not self._needed:
            yield
            return
        self._locked_at, self._waited = None, 0.0
        try:
            with temporary_execute_wrapper(connections[self._using], self._time_statement):
                yield
        finally:
            self._pause_seconds = 0.0
            if self._locked_at is not None:
                self._pause_seconds = min(
                    MAX_PAUSE_SECONDS,
                    self._last_statement_at - self._locked_at + PAUSE_PER_WAITED_SECOND * self._waited,
                )

    def pause_seconds(self) -> float:
        """Return how long to pause after the latest measured block."""
        return self._pause_seconds

    def _time_statement(
        self, run: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        sent = clock.monotonic()
        try:
            return run(sql, params, many, context)
        finally:
            self._last_statement_at = clock.monotonic()
            if sql.startswith("BEGIN"):
                waited = self._last_statement_at - sent
                self._locked_at = (
                    self._last_statement_at if self._locked_at is None else self._locked_at + waited
                )
                self._waited += waited
