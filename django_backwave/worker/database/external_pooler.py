"""Finds out whether an alias of PostgreSQL leads through a pooler, and whether that pooler is full.

A full PgBouncer refuses nobody. It lets the client in, and holds its first query until a session is free. So
a new connection counts only once it has answered.
"""

from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any

from django_backwave.store.database.drivers import unwrapped
from django_backwave.store.database.errors import NoRoom
from django_backwave.store.database.transactions import session_of
from django_backwave.store.database.unresponsive import shut
from django_backwave.worker import clock
from django_backwave.worker.suppress_tracing import own_thread

#: Seconds in which a new connection must answer.
ANSWER_IN = 2.0

#: The aliases whose connections need no first query, because they get their session with the connect.
_direct: set[str] = set()

#: The aliases on which a new connection has got a session that was older than itself.
pooled: set[str] = set()


class Opener:
    """Opens one connection. One that a pooler holds keeps its place in line from one try to the next."""

    def __init__(self, connection: Any, connect: Callable[[], Any]) -> None:
        self._connection, self._connect = connection, connect
        self._held: tuple[Any, Future[None]] | None = None  # the driver's connection, and its first query

    @property
    def is_held(self) -> bool:
        """Whether a connection still waited for its answer at the last try."""
        return self._held is not None

    def open(self, *, within: float | None = ANSWER_IN) -> Any:
        """Return the driver's connection. Raises its error, or NoRoom if it is held for so many seconds."""
        alias = self._connection.alias
        if self._connection.vendor != "postgresql" or alias in _direct:
            return self._connect()
        if self._held is None:
            began, answer = clock.monotonic(), Future[None]()
            raw = self._connect()
            self._held = raw, answer
            own_thread("first-query", partial(_ask, raw, answer, alias=alias, began=began)).start()
            wait([answer], within)
        raw, answer = self._held
        if not answer.done():
            raise NoRoom("too many connections: the pooler has no free session, and holds the first query")
        self._held = None
        answer.result()
        return raw

    def close(self) -> None:
        """Give up a connection that is still held."""
        if self._held is not None:
            raw, answer = self._held
            shut(raw)
            wait([answer], ANSWER_IN)
            with suppress(Exception):
                raw.close()


def _ask(raw: Any, answer: Future[None], *, alias: str, began: float) -> None:
    try:
        unwrapped(raw).autocommit = True  # Django then sets what the settings say
        try:
            pid, age = session_of(raw)
        finally:
            with suppress(Exception):  # on a lost connection, its error would hide the pooler's reason
                raw.rollback()  # sends nothing, unless an unknown wrapper has kept ``autocommit`` to itself
        if pid == raw.info.backend_pid:
            _direct.add(alias)
        elif age > clock.monotonic() - began:  # a proxy that pools nothing may make up process ids too
            pooled.add(alias)
    except Exception as error:
        if raw.closed:
            answer.set_exception(error)
            return
        _direct.add(alias)  # it has answered, but doesn't allow the question
    answer.set_result(None)
