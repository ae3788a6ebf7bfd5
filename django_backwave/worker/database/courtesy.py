"""Courtesy: where one connection writes at a time, leave the others time to write.

SQLite keeps no queue of those who wait for its one lock: each looks again after a while, and a writer that
comes back at once is met by nobody. A few busy workers could so keep a web request from writing until its
patience ends ("database is locked"). So a worker rests after each write for as long as it has had the lock,
and for much longer than it had to wait itself: then the lock is free for about half of the time, however
many workers there are.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db import connections

from django_backwave.store.database.locking import has_row_locks
from django_backwave.worker import clock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: How many times as long as it has waited for the lock a worker rests, and the longest rest in seconds.
PER_WAIT, LONGEST = 4.0, 1.0

#: Seconds after which a thread that waits for its turn writes all the same: the database keeps order anyway.
PATIENCE = 1.0


class Turn:
    """What the threads of one worker hold while they write, where one connection writes at a time.

    It spares them the waits of those who only look again after a while, and the rest after such a wait. It
    guards nothing: whoever has waited for ``PATIENCE`` seconds goes on without it.
    """

    def __init__(self, using: str) -> None:
        """Let all go on at once where rows have locks of their own."""
        self._lock = None if has_row_locks(using) else threading.Lock()

    @contextmanager
    def taken(self, *, within: float = PATIENCE) -> Iterator[None]:
        """Have the turn within the block, unless somebody keeps it for more than so many seconds."""
        if self._lock is None:
            yield
            return
        mine = self._lock.acquire(timeout=min(within, PATIENCE))
        try:
            yield
        finally:
            if mine:
                self._lock.release()


class Courtesy:
    """Measures the writes of one thread on one connection, and says for how long it shall rest."""

    def __init__(self, using: str) -> None:
        """Measure nothing where rows have locks of their own: there writers meet only on a row."""
        self._using = using
        self._needed = not has_row_locks(using)
        self._waited = 0.0  # for the lock
        self._since: float | None = None  # when it was had; None: nothing was written
        self._until = 0.0  # when the latest statement had run
        self._rest = 0.0

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Measure what is written within the block."""
        if not self._needed:
            yield
            return
        self._since, self._waited = None, 0.0
        try:
            with connections[self._using].execute_wrapper(self._watch):
                yield
        finally:
            self._rest = 0.0
            if self._since is not None:
                self._rest = min(LONGEST, self._until - self._since + PER_WAIT * self._waited)

    def rest(self) -> float:
        """Return the seconds to rest after the latest block."""
        return self._rest

    def _watch(self, run: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        sent = clock.monotonic()
        try:
            return run(sql, params, many, context)
        finally:
            self._until = clock.monotonic()
            if sql.startswith("BEGIN"):
                waited = self._until - sent
                self._since = self._until if self._since is None else self._since + waited
                self._waited += waited
