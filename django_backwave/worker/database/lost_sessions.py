"""Ends the server's side of a connection that a handler has lost inside a transaction.

The server may not have noticed the loss. No lease lapses, so no sweep would free that session's locks.
The attempt's name alone doesn't identify the session, because a handler's threads and forks all use it.
"""

from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db import DatabaseError

from django_backwave.core.work import AttemptKey
from django_backwave.logs import get_logger
from django_backwave.store.database import attempt_sessions
from django_backwave.store.database.drivers import unwrapped

logger = get_logger("worker")


class _Opened(NamedTuple):
    """The driver's connection, and its session's id, for which it can't be asked once it is lost."""

    raw: Any
    session: int


#: What each of Django's connections has opened last.
_opened: WeakKeyDictionary[Any, _Opened] = WeakKeyDictionary()

#: For each of Django's connections, the attempt of its last transaction, and the session that it ran in.
_last_transaction: WeakKeyDictionary[Any, tuple[AttemptKey, _Opened]] = WeakKeyDictionary()

_handler_has_forked = False


def record_transaction(connection: Any, key: AttemptKey) -> None:
    """Call this before a transaction gets an attempt's name."""
    if (opened := _opened.get(connection)) is not None:
        _last_transaction[connection] = key, opened


def record_fork() -> None:
    """Call this before a handler forks. This process can't see the transactions of the other one."""
    global _handler_has_forked
    _handler_has_forked = True


def end_previous(connection: Any) -> None:
    """On a new connection, end the session of the one before it, if that was lost."""
    _opened[connection] = _Opened(unwrapped(connection.connection), attempt_sessions.session_id(connection))
    if connection not in _last_transaction or not connection.autocommit:
        return
    key, previous = _last_transaction.pop(connection)
    if _may_be_lost(previous.raw, connection.vendor):
        with suppress(DatabaseError):  # the caller's next statement has it too, if it matters
            _end(key, previous.session, connection)
        _last_transaction.pop(connection, None)  # ending a session takes a transaction


def _may_be_lost(raw: Any, vendor: str) -> bool:
    """Only psycopg 3 tells a lost connection from one that was closed."""
    if vendor == "postgresql":
        return bool(getattr(raw, "broken", raw.closed))
    return not getattr(raw, "open", False)  # MySQL Connector/Python lacks the attribute


def _end(key: AttemptKey, lost: int, connection: Any) -> None:
    named = attempt_sessions.find([key], using=connection.alias)
    # Behind a pooler the ids differ. Ask who else has the name only now, so that no newcomer is in ``named``.
    if lost not in named and len(named) == 1 and not _is_name_shared(key):
        [lost] = named
    if lost in named and attempt_sessions.end([key], using=connection.alias, only=lost):
        logger.info(
            "action=lost_session_ended job=%s database=%s session=%s: the handler's connection was lost, and "
            "the server still had its transaction",
            key.job_id,
            connection.alias,
            lost,
        )


def _is_name_shared(key: AttemptKey) -> bool:
    """Whether another connection may have a transaction with this attempt's name."""
    others = (reference() for reference in _last_transaction.keyrefs())  # other threads add to it meanwhile
    transactions = (_last_transaction.get(other) for other in others if other is not None)
    return _handler_has_forked or any(each is not None and each[0] == key for each in transactions)
