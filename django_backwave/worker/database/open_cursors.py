"""Tracks the cursors of ``QuerySet.iterator()``, which stay open if a handler doesn't read to the end.

Python closes such a cursor when it collects the iterator, at any time and in any thread. On PostgreSQL that
sends ``CLOSE`` in whichever job has the session by then, and the error aborts that job's transaction. On
SQLite, the open cursor keeps its connection on an old snapshot.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.worker.database import connections as known


class _OpenCursors:
    """The functions that close one session's cursors, and its raw connection if only they still use that."""

    def __init__(self) -> None:
        self.closers: dict[object, Callable[[], None]] = {}
        self.detached: Any = None

    def close_cursor(self, token: object) -> None:
        if (close := self.closers.get(token)) is None:
            return
        try:
            close()
        finally:
            self.closers.pop(token, None)
            if self.detached is not None and not self.closers:
                with suppress(Exception):
                    self.detached.close()


_open_cursors: WeakKeyDictionary[Any, _OpenCursors] = WeakKeyDictionary()


def track(connection: Any, cursor: Any) -> None:
    """Track a cursor that ``connection.chunked_cursor()`` has just returned, until it is closed."""
    cursors, token = _open_cursors.setdefault(connection, _OpenCursors()), object()
    cursors.closers[token] = cursor.close
    cursor.close = partial(cursors.close_cursor, token)


def forget(connection: Any) -> None:
    """Stop tracking the cursors that are open now, because their session has ended."""
    _open_cursors.pop(connection, None)


def close_forgotten(connection: Any) -> None:
    """Close the cursors that are still open, so that closing them again does nothing."""
    if (cursors := _open_cursors.pop(connection, None)) is not None:
        for token in list(cursors.closers):
            cursors.close_cursor(token)


def leave_connections_to_iterators() -> None:
    """Give up this thread's connections that an iterator still reads from. Each closes with its last cursor.

    An async handler may go on reading in its next ``asyncio.to_thread()`` call.
    """
    for connection in known.open_in_this_thread():
        cursors = _open_cursors.get(connection)
        if cursors is not None and cursors.closers and not needs_commit(connection):
            forget(connection)
            if not known.is_in_memory_database(connection):
                cursors.detached = known.detach_raw_connection(connection)
