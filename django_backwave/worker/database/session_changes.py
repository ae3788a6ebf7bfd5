"""Notices what application code does with a slot's connections, which stay open from one job to the next.

The code should not be able to tell that it got an open one. So a connection is tested before a late first
use, and closed after an attempt that has changed its session.
"""

import math
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.worker import clock
from django_backwave.worker.database import connect_timeout
from django_backwave.worker.database.connections import drop_if_dead, in_use

#: Seconds into an attempt after which a first use is late: the server may have closed the idle connection.
LATE = 1.0

#: Statements whose effect outlasts their transaction, after any comments. ``SQL('`` begins one that psycopg
#: has composed. The store itself prepares statements, and sets MySQL's wait for locks and puts it back.
_CHANGES = re.compile(
    r"""(?:^|;|SQL\(['"]) (?: \s | --[^\n]* | /\*.{0,2000}?\*/ )*+
        (?: SET\s+(?!\s|LOCAL\b|TRANSACTION\b|CONSTRAINTS\b|innodb_lock_wait)(?P<path>search_path)?
          | CREATE\s+(?:OR\s+REPLACE\s+)?(?:(?:LOCAL|GLOBAL)\s+)?TEMP
          | PREPARE\s+(?!\s|backwave_) | DECLARE\b | RESET\b | DISCARD\b
          | LISTEN\b | LOCK\s+TABLES\b | USE\b | ATTACH\b )""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)

#: The same effect from the middle of a lowercase statement: a temporary table, or a variable of MySQL's.
_CHANGES_INSIDE = re.compile(r"\binto\s+(?:(?:local\s+|global\s+)?temp(?:orary)?\s|@)|\bpg_temp\b|@\w+\s*:=")

#: A call of ``set_config`` that may end with its transaction. The group is a placeholder for that choice.
_SETS_LOCALLY = re.compile(r"set_config\s*\((?:[^()]|\([^()]*\))*,\s*(?:true|(%s|%\(\w+\)s))\s*\)")


class _Thread(threading.local):
    def __init__(self) -> None:
        self.is_slot = False
        self.began_at = 0.0
        self.runs = False  # between ``begin`` and ``end``
        self.is_ours = False
        self.used: set[Any] = set()
        self.spent: set[Any] = set()
        self.counted: set[Any] | None = None  # what the function in ``limited`` has used
        self.counts: dict[Any, int] = {}  # how many such calls have used each session


_thread = _Thread()


def begin() -> None:
    """Say that application code runs in this thread from now on."""
    thread = _thread
    if not thread.is_slot:
        thread.is_slot = True
        for connection in connections.all(initialized_only=True):
            _watch(connection)
    thread.began_at, thread.runs = clock.monotonic(), True


def end() -> tuple[set[Any], set[Any]]:
    """Say that the code has ended. Return the connections that it used, and those that no job may get now."""
    thread = _thread
    used, spent = thread.used, thread.spent
    thread.used, thread.spent, thread.runs = set(), set(), False
    return used, spent


@contextmanager
def ours() -> Iterator[None]:
    """Surround statements that the application has not asked for, and that leave the session as it is."""
    before, _thread.is_ours = _thread.is_ours, True
    try:
        yield
    finally:
        _thread.is_ours = before


def limited[T](function: Callable[[], T], *, most: int | None) -> T:
    """Call a function. A session serves only so many such calls; by default one, if its CONN_MAX_AGE is 0."""
    thread = _thread
    counted = thread.counted = set[Any]()
    try:
        return function()
    finally:
        thread.counted = None
        for connection in counted:
            thread.counts[connection] = count = thread.counts.get(connection, 0) + 1
            if count >= (most or (1 if connection.settings_dict["CONN_MAX_AGE"] == 0 else math.inf)):
                thread.spent.add(connection)


@receiver(connection_created, dispatch_uid="django_backwave.use")
def _watch(connection: Any, **_: Any) -> None:
    if not _thread.is_slot and (slot := connect_timeout.slot.get()) is not None and slot.thread is None:
        begin()  # an async slot gets its thread only in the middle of an attempt
        _note(connection)
    if not _thread.is_slot or connection not in in_use():
        return
    _thread.counts.pop(connection, None)
    _thread.spent.discard(connection)
    if _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # whoever has added one takes the last away
        # Django calls this before each cursor and transaction. For a new connection a wrapper comes too late.
        connection.ensure_connection = partial(_ensure, connection)
        _note(connection)


def _note(connection: Any) -> bool:
    """Return whether this is the application's first use of a connection in the attempt."""
    thread = _thread
    if thread.is_ours or not thread.runs:
        return False
    if thread.counted is not None:
        thread.counted.add(connection)
    is_first = connection not in thread.used
    thread.used.add(connection)
    return is_first


def _ensure(connection: Any) -> None:
    # Only at the first use: later a new session might lack a lock that the code believes it holds.
    if _note(connection) and clock.monotonic() - _thread.began_at >= LATE and not needs_commit(connection):
        drop_if_dead(connection.alias)
    if connection.connection is not None:
        type(connection).ensure_connection(connection)
        return
    with ours():  # each session has what the receivers of ``connection_created`` set
        type(connection).ensure_connection(connection)


def _execute(run: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if _thread.runs and not _thread.is_ours and _changes_session(str(sql), params, context["connection"]):
        _thread.spent.add(context["connection"])
    return run(sql, params, many, context)


def _changes_session(sql: str, params: Any, connection: Any) -> bool:
    """A wrong yes only costs a new connection. The ORM's statements may be very long, so search cheaply."""
    text = sql.lower()
    locks_session = "pg_advisory_lock" in text or "pg_try_advisory_lock" in text or "get_lock(" in text
    if locks_session or ("set_config" in text and not _sets_locally(text, params)):
        return True
    has_temp = text.count("temp") > text.count("attempt")  # most of the store's statements say "attempt"
    if (has_temp or "@" in text) and _CHANGES_INSIDE.search(text):
        return True
    is_several = ";" in text or text.startswith(("sql(", "composed("))
    found = _CHANGES.search(sql) if is_several else _CHANGES.match(sql)
    # django-tenants sets the path for each query.
    return found is not None and not (found["path"] and hasattr(connection, "set_schema"))


def _sets_locally(text: str, params: Any) -> bool:
    placeholders = _SETS_LOCALLY.findall(text)
    given = list(params.values()) if isinstance(params, dict) else params
    values = given if isinstance(given, list | tuple) else ()  # an iterator must stay unread
    are_true = sum(each is True for each in values) >= sum(map(bool, placeholders))
    return len(placeholders) == text.count("set_config") and are_true
