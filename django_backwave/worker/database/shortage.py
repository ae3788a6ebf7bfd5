"""Makes a worker's threads wait and take turns when the server has no connection to spare.

A thread that is refused waits inside its connect, as it would for a pool. So its handler neither fails nor
repeats what it has done so far. It gets the first of these:

- a connection that another slot has between two jobs. That one is handed over while it is open, because
  another client of the server could take the place of one that is closed;
- a new one. Only one of the waiting threads asks the server at a time.

A runner and the worker's own threads can't use a slot's connection. They ask for *room*: an idle slot or
runner then closes its connections, and lets the others connect first.

During a shortage a slot keeps no connection for its next job, which may not need one, or may query from
another thread. The connection becomes a *spare*, which the next connect of any slot takes.
"""

import math
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db import OperationalError, connections
from django.db.utils import load_backend

from django_backwave import system
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import is_full, one_line
from django_backwave.worker import clock
from django_backwave.worker.database import outside_slots, own_first, patience
from django_backwave.worker.database.connections import answers, doubted_at, is_doubted, of_all_threads
from django_backwave.worker.database.patience import Patience
from django_backwave.worker.database.sessions import is_own

logger = get_logger("worker")

#: Seconds of waiting after which a slot asks for room. Until then, it hopes for a hand-over.
ROOM_AFTER = 2.0

#: The most seconds between two tries of a waiting process.
TRY_EVERY = 0.3

#: Seconds for which a request for room counts, and for which the process that has made room doesn't connect.
STAND_BACK = 2 * TRY_EVERY

#: Seconds without a refusal after which a shortage is over. The next one is logged again.
OVER_AFTER = 600.0

#: Seconds after a refusal in which this process keeps spares, and has its new connections confirmed.
ACUTE_FOR = 60.0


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
        is_old = other.since < doubted_at() if isinstance(other, _Spare) else is_doubted(other)
        return other.alias == self.connection.alias and _opened[other].params == self.params and not is_old


class _Opening(NamedTuple):
    """With what a connection was opened, and for which slot."""

    params: dict[str, Any]
    slot: patience.Slot | None


class _Spare:
    """Holds the driver's connection in the place of Django's, while no thread has it."""

    def __init__(self, connection: Any) -> None:
        self.alias, self.connection, self.since = connection.alias, _detach(connection), clock.monotonic()
        _opened[self] = _Opening(_opened[connection].params, None)


class _State:
    """What the threads of a process share, under ``lock``."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.idle: dict[Any, None] = {}  # the connections of slots between two jobs, the longest idle first
        self.sleeping: list[_Waiter] = []
        self.try_at: dict[str, float] = {}  # the aliases that are full, and when a slot may try each again
        self.room_since = math.inf  # when the oldest wait began that asks for room
        self.room_for: _Waiter | None = None  # that wait, if it is in this process
        self.room_until = self.refused_at = self.reported_at = -math.inf
        self.unconfirmed_at = -math.inf  # when a new connection was given up for the worker's own threads
        self.parents: _State | None = None
        self.report: Callable[[Refusal], None] | None = None  # in a runner


class _Lent(threading.local):
    connections: Iterable[Any] = ()


#: The connections of a pool and of SQLite are not listed.
_opened: WeakKeyDictionary[Any, _Opening] = WeakKeyDictionary()

_lent = _Lent()


@cache
def install() -> None:
    """Make this process's connects wait while their server is full.

    Django has no hook before a connect, so this wraps the method by which each backend opens a connection.
    """
    system.at_fork(after_in_child=_forget_parent)
    for engine in {settings["ENGINE"] for settings in connections.settings.values()}:
        backend = load_backend(engine).DatabaseWrapper
        if backend.vendor in ("postgresql", "mysql"):
            backend.get_new_connection = _waiting(backend, backend.get_new_connection)


def report_to(worker: Callable[[Refusal], None]) -> None:
    """In a runner, pass refusals on to the worker, which knows the other slots."""
    _state.report = worker


def was_logged() -> bool:
    """Whether there is a shortage that the worker's log has told of."""
    return clock.monotonic() - max(_state.refused_at, _state.reported_at) < OVER_AFTER


def _is_acute() -> bool:
    return clock.monotonic() - _state.refused_at < ACUTE_FOR


def refused(refusal: Refusal, waiter: _Waiter | None = None) -> None:
    """Log the first refusal of a shortage, and make room if the waiting thread asks for that."""
    with _state.lock:
        now = clock.monotonic()
        is_new, _state.refused_at, _state.reported_at = now - _state.reported_at >= OVER_AFTER, now, now
        if refusal.room_since is not None:
            _make_room(refusal.room_since, waiter)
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
    if not (lent := [each for each in open_ones if each in _opened]):
        return
    _lent.connections = lent
    with _state.lock:
        for connection in lent:
            fitting = (each for each in _state.sleeping if each.raw is None and each.can_use(connection))
            first = min(fitting, key=lambda each: each.since, default=None) if _state.sleeping else None
            is_of_use = _state.room_for is not None and _state.room_for.can_use(connection)
            if not is_of_use and _takes_request_for_room(before=math.inf if first is None else first.since):
                _close(connection)
            elif first is not None:
                first.raw, _state.room_since = _detach(connection), math.inf  # others will ask again
                first.served.set()
            else:
                _state.idle[_Spare(connection) if _is_acute() else connection] = None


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


def lend_meanwhile(connection: Any) -> None:
    """During a shortage, give up a connection without a transaction. Its next query gets one again."""
    if _is_acute() and connection.connection is not None:
        lend([connection])
        take_back()


def close_spares() -> None:
    """Close the connections that no thread has."""
    with _state.lock:
        for spare in [each for each in _state.idle if isinstance(each, _Spare)]:
            _close(spare)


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
        _opened[connection] = _Opening(conn_params, patience.slot.get())
        outside_slots.note(connection)
        return _open(connection, conn_params, partial(connect, connection, conn_params))

    return get_new_connection


def _open(connection: Any, params: dict[str, Any], connect: Callable[[], Any]) -> Any:
    """Return a connection of the driver's. Raises the server's refusal in the end, or Stopped."""
    comes_first, began = is_own(connection), clock.monotonic()
    given = patience.current.get() or Patience(patience.BRIEF if comes_first else patience.LONG)
    waiter = _Waiter(connection, params, began - given.head_start)
    while True:
        if given.seconds and (raw := _take_idle(waiter)) is not None and _works(raw, connection):
            return raw
        is_last = _is_over(given, connection, clock.monotonic() - began)
        if is_last or comes_first or _takes_turn_to_try(connection.alias):
            try:
                return _confirmed(connect(), connection.alias)
            except Exception as error:
                if is_last or not is_full(error):
                    raise
                _note_refusal(waiter, one_line(error), comes_first=comes_first)
        if (raw := _wait_for_hand_over(waiter)) is not None and _works(raw, connection):
            return raw
        given.stop_if_requested()


def _is_over(given: Patience, connection: Any, waited: float) -> bool:
    """Whether a wait must end. A slot that holds a connection may be waiting for itself."""
    if waited < patience.LONG:
        return waited >= given.seconds
    slot = _opened[connection].slot
    others = (each for each in of_all_threads() if each.connection is not None and each not in _state.idle)
    return waited >= given.seconds or any(each in _opened and _opened[each].slot is slot for each in others)


def _confirmed(raw: Any, alias: str) -> Any:
    """Return a new connection, unless the poller or the heartbeat may need it. Then close it, and raise."""
    now = clock.monotonic()
    if _is_acute() and not own_first.current.is_answered_here() and not own_first.is_confirmed(now):
        _state.unconfirmed_at = now
        raw.close()
        raise OperationalError("too many connections: the worker keeps the last ones for its own threads")
    _state.try_at.pop(alias, None)
    return raw


def _takes_turn_to_try(alias: str) -> bool:
    now = clock.monotonic()
    with _state.lock:
        if now < _state.try_at.get(alias, now) or own_first.current.confirmed_at() < _state.unconfirmed_at:
            return False
        if alias in _state.try_at:
            _state.try_at[alias] = now + TRY_EVERY / 2
        return True


def _note_refusal(waiter: _Waiter, error: str, *, comes_first: bool) -> None:
    """The worker's own threads come first: without them, leases lapse and no slot gets a job."""
    alias, now = waiter.connection.alias, clock.monotonic()
    with _state.lock:
        _state.refused_at = now
        _state.try_at.setdefault(alias, now + TRY_EVERY / 2)
        if comes_first:
            stand_back(list(_state.try_at))
        since = -math.inf if comes_first else min(each.since for each in (waiter, *_state.sleeping))
    refusal = Refusal(alias, error, since if now - since >= ROOM_AFTER else None)
    if _state.report is None:
        refused(refusal, waiter)
    else:
        _state.report(refusal)


def _take_idle(waiter: _Waiter) -> Any:
    """Return a spare, or during a shortage an idle slot's connection, or else None."""
    with _state.lock:
        free = (each for each in _state.idle if isinstance(each, _Spare) or _is_acute())
        found = next(filter(waiter.can_use, free), None)
        return None if found is None else _detach(found)


def _wait_for_hand_over(waiter: _Waiter) -> Any:
    """Return the connection that a slot lends within a moment, or else None."""
    with _state.lock:
        if any(map(waiter.can_use, _state.idle)):
            return None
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
    parents, _state = _state, _State()
    _state.parents = parents  # a connection that is freed may say goodbye to the server, for the parent too
    _lent.connections = ()
    own_first.current = own_first.Confirmations()
    outside_slots.forget()


# Under the lock.


def _make_room(since: float, waiter: _Waiter | None) -> None:
    """Close an idle connection, or else the next that is lent, but none that the waiter can take over."""
    now = clock.monotonic()
    if waiter is not None and any(map(waiter.can_use, _state.idle)):
        return
    if _state.idle:
        _close(next(iter(_state.idle)))
    else:
        if since <= _state.room_since or now >= _state.room_until:
            _state.room_since, _state.room_for = since, waiter
        _state.room_until = now + STAND_BACK
        outside_slots.close_unused()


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
