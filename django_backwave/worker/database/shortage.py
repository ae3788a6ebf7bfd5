"""Makes a worker's threads wait and take turns when the server has no connection to spare.

A thread that is refused waits inside its connect, as it would for a pool. So its handler neither fails nor
repeats what it has done so far. It gets the first of these:

- a connection that another slot has between two jobs. That one is handed over while it is open, because
  another client of the server could take the place of one that is closed;
- a new one. Only one of the waiting threads asks the server at a time.

A runner and the worker's own threads can't use a slot's connection. They ask for *room*: an idle slot or
runner then closes its connections, and lets the others connect first.
"""

import math
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db import connections
from django.db.utils import load_backend

from django_backwave.client.context import StopSwitch
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import is_full, one_line
from django_backwave.worker import clock
from django_backwave.worker.database.connections import answers, is_doubted
from django_backwave.worker.database.sessions import is_own

logger = get_logger("worker")

#: Seconds for which a thread waits for a connection. A job that has not started is then handed back.
PATIENCE = 5.0

#: The same for a handler that has started, and would fail. It may hold the connection that another waits for,
#: so the wait must end.
HANDLERS_PATIENCE = 60.0

#: Seconds of waiting after which a slot asks for room. Until then, it hopes for a hand-over.
ROOM_AFTER = 2.0

#: The most seconds between two tries of a waiting process.
TRY_EVERY = 0.3

#: Seconds for which a request for room counts, and for which the process that has made room doesn't connect.
STAND_BACK = 2 * TRY_EVERY

#: Seconds without a refusal after which a shortage is over. The next one is logged again.
OVER_AFTER = 600.0


class Refusal(NamedTuple):
    """The server has refused a connection. ``room_since``: when the wait began, if it asks for room."""

    alias: str
    error: str
    room_since: float | None


@dataclass(eq=False)
class _Waiter:
    """A thread that waits. ``raw`` is the driver's connection that a slot has handed over to it."""

    connection: Any
    params: dict[str, Any]
    since: float
    raw: Any = None
    served: threading.Event = field(default_factory=threading.Event)

    def can_use(self, other: Any) -> bool:
        return (
            other.alias == self.connection.alias and _params[other] == self.params and not is_doubted(other)
        )


class _State:
    """What the threads of a process share, under ``lock``."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.idle: dict[Any, None] = {}  # the connections of slots between two jobs, the longest idle first
        self.sleeping: list[_Waiter] = []
        self.try_at: dict[str, float] = {}  # the aliases that are full, and when a slot may try each again
        self.room_since = math.inf  # when the oldest wait began that asks for room
        self.room_until = self.refused_at = -math.inf
        self.report: Callable[[Refusal], None] = refused


class _Lent(threading.local):
    connections: Iterable[Any] = ()


#: With what each connection was opened. Those of a pool and of SQLite are not listed.
_params: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()

_lent = _Lent()

#: For how many seconds a connect in this context may wait, and the switch that ends the wait earlier.
_patience: ContextVar[tuple[float, StopSwitch | None] | None] = ContextVar("backwave_patience", default=None)


@cache
def install() -> None:
    """Make this process's connects wait while their server is full.

    Django has no hook before a connect, so this wraps the method by which each backend opens a connection.
    """
    os.register_at_fork(after_in_child=_forget_parent)
    for engine in {settings["ENGINE"] for settings in connections.settings.values()}:
        backend = load_backend(engine).DatabaseWrapper
        if backend.vendor in ("postgresql", "mysql"):
            backend.get_new_connection = _waiting(backend, backend.get_new_connection)


def report_to(worker: Callable[[Refusal], None]) -> None:
    """In a runner, pass refusals on to the worker, which knows the other slots."""
    _state.report = worker


def wait_as_handler(switch: StopSwitch) -> None:
    """Give this context the patience of a handler that has started, until that is told to stop."""
    _patience.set((HANDLERS_PATIENCE, switch))


@contextmanager
def no_waiting() -> Iterator[None]:
    """Within the block, a connect is tried once, and takes nothing from the slots."""
    token = _patience.set((0.0, None))
    try:
        yield
    finally:
        _patience.reset(token)


def was_logged() -> bool:
    """Whether there is a shortage that the log has told of."""
    return clock.monotonic() - _state.refused_at < OVER_AFTER


def refused(refusal: Refusal) -> None:
    """Log the first refusal of a shortage, and make room if the waiting thread asks for that."""
    with _state.lock:
        is_new, _state.refused_at = not was_logged(), clock.monotonic()
        if refusal.room_since is not None:
            _make_room(refusal.room_since)
    if is_new:
        logger.warning(
            "action=too_few_connections database=%s error=%s: jobs wait and take turns with the connections "
            "that the worker has. It can use up to five for itself, and one for each slot and runner. Allow "
            "it more, or lower --concurrency",
            refusal.alias,
            refusal.error,
        )


def lend(open_ones: list[Any]) -> None:
    """Let waiting threads have this thread's connections. It must not use them before ``take_back``."""
    if not (lent := [each for each in open_ones if each in _params]):
        return
    _lent.connections = lent
    with _state.lock:
        for connection in lent:
            fitting = (each for each in _state.sleeping if each.raw is None and each.can_use(connection))
            first = min(fitting, key=lambda each: each.since, default=None) if _state.sleeping else None
            if _takes_request_for_room(before=math.inf if first is None else first.since):
                _close(connection)
            elif first is not None:
                first.raw, _state.room_since = _detach(connection), math.inf  # others will ask again
                first.served.set()
            else:
                _state.idle[connection] = None


def take_back() -> None:
    """Make the connections that this thread has lent its own again, as far as nobody has taken them."""
    if not (lent := _lent.connections):
        return
    _lent.connections = ()
    with _state.lock:
        for connection in lent:
            _state.idle.pop(connection, None)
    for connection in lent:
        if connection.connection is None:
            connection.close()  # a backend, such as django-tenants', forgets here what it knew of the session


def takes_request_for_room() -> bool:
    """Return whether somebody asks for room. If so, the caller must close a connection."""
    with _state.lock:
        return _takes_request_for_room(before=math.inf)


def stand_back(aliases: Iterable[str]) -> None:
    """Let the slots of this process not connect for a moment, so that somebody else gets the room."""
    _state.try_at |= dict.fromkeys(aliases, clock.monotonic() + STAND_BACK)


def _waiting(backend: type[Any], connect: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(connect)
    def get_new_connection(connection: Any, conn_params: dict[str, Any]) -> Any:
        # A pool does its own waiting, and a subclass has a wrapper of its own.
        if connection.settings_dict["OPTIONS"].get("pool") or type(connection) is not backend:
            return connect(connection, conn_params)
        _params[connection] = conn_params
        return _open(_Waiter(connection, conn_params, clock.monotonic()), partial(connect, connection))

    return get_new_connection


def _open(waiter: _Waiter, connect: Callable[[dict[str, Any]], Any]) -> Any:
    """Return a connection of the driver's. When the patience is over, raise the server's refusal."""
    seconds, switch = _patience.get() or (PATIENCE, None)
    alias, comes_first = waiter.connection.alias, is_own(waiter.connection)
    while True:
        waited = clock.monotonic() - waiter.since
        is_last = waited >= seconds or (switch is not None and switch.reason is not None)
        if is_last or comes_first or _takes_turn_to_try(alias):
            try:
                raw = connect(waiter.params)
            except Exception as error:
                if is_last or not is_full(error):
                    raise
                _note_refusal(waiter, one_line(error), comes_first=comes_first)
            else:
                _state.try_at.pop(alias, None)
                return raw
        if (raw := _hand_over(waiter)) is not None and _works(raw, waiter.connection):
            return raw


def _takes_turn_to_try(alias: str) -> bool:
    now = clock.monotonic()
    with _state.lock:
        if now < _state.try_at.get(alias, now):
            return False
        if alias in _state.try_at:
            _state.try_at[alias] = now + TRY_EVERY / 2
        return True


def _note_refusal(waiter: _Waiter, error: str, *, comes_first: bool) -> None:
    """The worker's own threads come first: without them, leases lapse and no slot gets a job."""
    alias, now = waiter.connection.alias, clock.monotonic()
    with _state.lock:
        _state.try_at.setdefault(alias, now + TRY_EVERY / 2)
        if comes_first:
            stand_back(list(_state.try_at))
        since = -math.inf if comes_first else min(each.since for each in (waiter, *_state.sleeping))
    _state.report(Refusal(alias, error, since if now - since >= ROOM_AFTER else None))


def _hand_over(waiter: _Waiter) -> Any:
    """Return an idle slot's connection, or one that a slot lends within a moment, or else None."""
    with _state.lock:
        if (idle := next(filter(waiter.can_use, _state.idle), None)) is not None:
            return _detach(idle)
        _state.sleeping.append(waiter)
    try:
        waiter.served.wait(TRY_EVERY * (0.5 + 0.5 * clock.random()))
    finally:
        with _state.lock:
            _state.sleeping.remove(waiter)
            raw, waiter.raw = waiter.raw, None
            waiter.served.clear()
    return raw


def _works(raw: Any, connection: Any) -> bool:
    """Ask a connection that was handed over, because it may have died while its slot was idle."""
    connection.connection = raw
    try:
        with suppress(Exception):
            if answers(connection):
                return True
    finally:
        connection.connection = None
    with suppress(Exception):
        raw.close()
    return False


def _forget_parent() -> None:
    """In a handler's fork, drop the slots' connections from the lists: they are the parent's."""
    global _state
    _state = _State()
    _lent.connections = ()


# Under the lock.


def _make_room(since: float) -> None:
    now = clock.monotonic()
    if _state.idle:
        _close(next(iter(_state.idle)))
    else:
        _state.room_since = min(since, _state.room_since) if now < _state.room_until else since
        _state.room_until = now + STAND_BACK


def _takes_request_for_room(*, before: float) -> bool:
    if _state.room_since >= before or clock.monotonic() >= _state.room_until:
        return False
    _state.room_since = math.inf
    return True


def _detach(connection: Any) -> Any:
    _state.idle.pop(connection, None)
    raw, connection.connection = connection.connection, None
    return raw


def _close(connection: Any) -> None:
    stand_back([connection.alias])
    with suppress(Exception):
        _detach(connection).close()


_state = _State()
