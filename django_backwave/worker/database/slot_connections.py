"""Has the connections of slots between two jobs, and closes those that stay unused.

During a shortage they go to threads that wait:

- Another slot takes one over while it is open, because another client of the server could take the place of
  one that is closed.
- A runner and the worker's own threads can't use a slot's connection. They ask for *room*: an idle slot or
  runner then closes its connection, and lets the others connect first.
- A slot keeps no connection for its next job, which may not need one, or may query from another thread. The
  connection becomes a *spare*, which the next connect of any slot takes.
"""

import math
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django_backwave.worker import clock
from django_backwave.worker.database import connect_timeout, leaked_connections, shortage
from django_backwave.worker.database.connections import IDLE_FOR, doubted_at, is_doubted, of_all_threads


class _Opening(NamedTuple):
    """With what a connection was opened, and for which slot. Nobody waits for one without ``params``."""

    params: dict[str, Any] | None
    slot: connect_timeout.Slot | None


class _Spare:
    """Holds the driver's connection in the place of Django's, while no thread has it."""

    def __init__(self, connection: Any) -> None:
        self.alias, self.connection, self.since = connection.alias, _detach(connection), clock.monotonic()
        _opened[self] = _Opening(_opened[connection].params, None)


@dataclass(eq=False)
class Waiter:
    """A thread that wants a connection. ``raw`` is the driver's one that a slot has handed over to it."""

    alias: str
    params: dict[str, Any]
    since: float
    raw: Any = None
    served: threading.Event = field(default_factory=threading.Event)

    def can_use(self, other: Any) -> bool:
        """Whether a connection or a spare is what it would have opened."""
        is_old = other.since < doubted_at() if isinstance(other, _Spare) else is_doubted(other)
        return other.alias == self.alias and _opened[other].params == self.params and not is_old


class _State:
    """What the threads of a process share, under ``lock``."""

    def __init__(self, parents: object = None) -> None:
        self.lock = threading.Lock()
        self.idle: dict[Any, float] = {}  # the connections and spares, each with since when, oldest first
        self.sleeping: list[Waiter] = []
        self.room_since = math.inf  # when the oldest wait began that asks for room
        self.room_for: Waiter | None = None  # that wait, if it is in this process
        self.room_until = -math.inf
        self.parents = parents  # a connection that is freed may say goodbye to the server, for the parent too


class _Lent(threading.local):
    connections: Iterable[Any] = ()


#: The connections of a pool and of SQLite are not listed.
_opened: WeakKeyDictionary[Any, _Opening] = WeakKeyDictionary()

_state, _lent = _State(), _Lent()


# For the slots.


def note(connection: Any, params: dict[str, Any] | None) -> None:
    """Call this before a connection is opened. ``params``: the driver's, if others may take it over."""
    _opened[connection] = _Opening(params, connect_timeout.slot.get())


def lend(open_ones: list[Any]) -> None:
    """Let waiting threads have this thread's connections. It must not use them before ``take_back``."""
    if not (lent := [each for each in open_ones if each in _opened]):
        return
    _lent.connections = lent
    with _state.lock:
        for connection in lent:
            if shortage.is_acute():
                _pass_on(connection)
            else:
                _state.idle[connection] = clock.monotonic()


def take_back() -> None:
    """Make the connections that this thread has lent its own again, as far as they are still there."""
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
    if shortage.is_acute() and connection.connection is not None:
        lend([connection])
        take_back()


def close_idle(*, spares: bool = False) -> None:
    """Close the connections that no slot has used for a few seconds. ``spares``: and all that no slot has."""
    with _state.lock:
        for each, since in list(_state.idle.items()):
            if clock.monotonic() - since >= IDLE_FOR or (spares and isinstance(each, _Spare)):
                _close(each)


def takes_request_for_room() -> bool:
    """Return whether somebody asks for room. If so, the caller must close a connection."""
    with _state.lock:
        return _takes_request_for_room(before=math.inf)


def forget() -> None:
    """Call this in a fork: the slots' connections are the parent's."""
    global _state
    _state, _lent.connections = _State(parents=_state), ()


# For the threads that wait.


def take_idle(waiter: Waiter) -> Any:
    """Return a spare, or during a shortage an idle slot's connection, or else None."""
    with _state.lock:
        free = (each for each in _state.idle if isinstance(each, _Spare) or shortage.is_acute())
        found = next(filter(waiter.can_use, free), None)
        return None if found is None else _detach(found)


def wait_for_hand_over(waiter: Waiter) -> Any:
    """Return the connection that a slot lends within a moment, or else None."""
    with _state.lock:
        if any(map(waiter.can_use, _state.idle)):
            return None
        _state.sleeping.append(waiter)
    try:
        waiter.served.wait(shortage.TRY_EVERY * (0.5 + 0.5 * clock.random()))
    finally:
        with _state.lock:
            _state.sleeping.remove(waiter)
            raw, waiter.raw = waiter.raw, None
            waiter.served.clear()
    return raw


def oldest_wait(waiter: Waiter) -> float:
    """Return when the longest wait in this process began."""
    with _state.lock:
        return min(each.since for each in (waiter, *_state.sleeping))


def ask_for_room(since: float, waiter: Waiter | None) -> None:
    """Close an idle connection, or else the next that is lent, but none that the waiter can take over."""
    with _state.lock:
        if waiter is not None and any(map(waiter.can_use, _state.idle)):
            return
        if _state.idle:
            _make_room(next(iter(_state.idle)))
            return
        now = clock.monotonic()
        if since <= _state.room_since or now >= _state.room_until:
            _state.room_since, _state.room_for = since, waiter
        _state.room_until = now + shortage.STAND_BACK
        leaked_connections.close_unused()


def slot_holds_another(connection: Any) -> bool:
    """Whether the slot for which a connection is being opened uses one already."""
    slot = _opened[connection].slot
    others = (each for each in of_all_threads() if each.connection is not None and each not in _state.idle)
    return any(each in _opened and _opened[each].slot is slot for each in others)


# Under the lock.


def _pass_on(connection: Any) -> None:
    """During a shortage, serve whoever has waited longest, or else keep a connection as a spare."""
    fitting = (each for each in _state.sleeping if each.raw is None and each.can_use(connection))
    first = min(fitting, key=lambda each: each.since, default=None)
    is_of_use = _state.room_for is not None and _state.room_for.can_use(connection)
    if not is_of_use and _takes_request_for_room(before=math.inf if first is None else first.since):
        _make_room(connection)
    elif first is not None:
        first.raw, _state.room_since = _detach(connection), math.inf  # others will ask again
        first.served.set()
    else:
        _state.idle[_Spare(connection) if _opened[connection].params else connection] = clock.monotonic()


def _takes_request_for_room(*, before: float) -> bool:
    if _state.room_since >= before or clock.monotonic() >= _state.room_until:
        return False
    _state.room_since = math.inf
    return True


def _make_room(connection: Any) -> None:
    shortage.stand_back([connection.alias])
    _close(connection)


def _close(connection: Any) -> None:
    with suppress(Exception):
        _detach(connection).close()


def _detach(connection: Any) -> Any:
    _state.idle.pop(connection, None)
    raw, connection.connection = connection.connection, None
    return raw
