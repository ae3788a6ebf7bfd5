"""Plans: on a worker's own connection PostgreSQL plans a statement once, and keeps the plan.

Planning a claim or settle takes longer than running it, so these statements are prepared by name. The name
contains a digest of the text, so not even a pooler can mix two of them up.

``PLANNER_SETTINGS`` forbids table scans and sorts, so a plan made for empty tables also suits full ones.
If a pooler drops these settings or changes the session, statements are sent unprepared.
A project turns preparing off with ``"prepare_threshold": None`` in its ``OPTIONS``. A ``cursor_factory`` that
is not derived from psycopg's ``ClientCursor`` has the same effect.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import lru_cache
from hashlib import blake2b
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db import DatabaseError, connections, transaction

from django_backwave.store.database import clock
from django_backwave.store.database.errors import sqlstate
from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.store.database.transactions import is_pooled

#: In a connection's settings: whether plans may be kept on it.
KEPT = "BACKWAVE_KEEPS_PLANS"

#: Parameters of a session whose plans do not depend on how full the tables are just now, nor on the values of
#: the moment. Our statements find each row by an index, and end in milliseconds: to compile one takes longer.
PLANNER_SETTINGS = {
    "plan_cache_mode": "force_generic_plan",
    "enable_seqscan": "off",
    "enable_sort": "off",
    "jit": "off",
}

#: Precedes a statement of ours on a handler's connection.
NO_SCANS = "SET LOCAL enable_seqscan = off; "

#: Errors after which no plans are kept: an unknown or duplicate name (a pooler), and a changed result type (a
#: migration).
_NAME_ERRORS = frozenset({"26000", "42P05"})
_PLAN_ERRORS = _NAME_ERRORS | {"0A000"}

_BEFORE_PLAN = "backwave_plan"

#: libpq's status of a connection without a transaction.
_IDLE = 0

_PARAMETER = re.compile(r"%\((\w+)\)s")

#: The names that each connection has prepared; None if nothing is kept on it.
_names: WeakKeyDictionary[Any, set[str] | None] = WeakKeyDictionary()


class _Statement(NamedTuple):
    """A statement as it is prepared and executed, and its parameters in order."""

    name: str
    prepare: str
    execute: str
    parameters: tuple[str, ...]


def fetch(what: str, sql: str, values: Mapping[str, Any], *, using: str) -> list[tuple[Any, ...]]:
    """Run a statement of ours and return its rows, by a kept plan where that is possible.

    ``what``: its label in ``pg_stat_activity`` and ``pg_prepared_statements``. If it fails, an open
    transaction stays usable, unless this was that transaction's first statement on a worker's connection.
    """
    connection = connections[using]
    # Outside a transaction a statement is atomic by itself, and the first one has nothing to lose.
    is_own = connection.settings_dict.get(KEPT) and (not connection.in_atomic_block or _is_first(connection))
    names = _names_of(connection, _has_planner_settings) if is_own else None
    safe = transaction.atomic(using=using) if connection.in_atomic_block and not is_own else nullcontext()
    with safe, connection.cursor() as cursor:
        if names is None or not fills_in_values(cursor):
            cursor.execute(sql, values)
        else:
            _execute(cursor, _statement(what, sql), sql, values, names)
        rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows


def write(what: str, sql: str, values: Mapping[str, Any], *, using: str) -> int:
    """Run a statement of ours on a handler's connection, and return how many rows it has written.

    That session has the project's settings, so each call forbids table scans for itself.
    """
    connection, statement = connections[using], _statement(what, sql, NO_SCANS)
    names = None if needs_commit(connection) else _names_of(connection, _may_prepare)
    with connection.cursor() as cursor:
        if names is None or not fills_in_values(cursor):
            cursor.execute(sql, values)
        else:
            _execute(cursor, statement, sql, values, names)
            if cursor.statusmessage == "SET":  # psycopg 3 shows the first result, psycopg2 the last
                cursor.nextset()
        return int(cursor.rowcount)


def last_row(what: str, before: list[str], sql: str, values: Mapping[str, Any], *, using: str) -> Any:
    """In a handler's transaction, run commands and then a statement of ours, and return its first row.

    A savepoint precedes the kept plan. If the session has lost that plan, the handler's work is not lost too.
    """
    connection, statement = connections[using], _statement(what, sql, NO_SCANS)
    # A test's transaction goes on afterwards, and must keep its planner's settings.
    names = None if clock.is_virtual() else _names_of(connection, _may_prepare)
    with connection.cursor() as cursor:
        if names is None or not fills_in_values(cursor):
            return _row_after(before, sql, values, cursor)
        before = [*before, f"SAVEPOINT {_BEFORE_PLAN}"]
        try:
            if statement.name not in names:
                cursor.execute("; ".join([*before, statement.prepare]))  # it outlasts a rollback
                names.add(statement.name)
                before = []
            given = [values[parameter] for parameter in statement.parameters]
            return _row_after(before, statement.execute, given, cursor)
        except DatabaseError as error:
            if sqlstate(error) not in _NAME_ERRORS:
                raise
        _names[connection.connection] = None
        return _row_after([f"ROLLBACK TO {_BEFORE_PLAN}"], sql, values, cursor)


def _row_after(commands: list[str], sql: str, values: Any, cursor: Any) -> Any:
    """Run commands that return nothing, then a statement, and return its row."""
    if fills_in_values(cursor):
        cursor.execute("; ".join([*commands, sql]), values)
        while cursor.description is None and cursor.nextset():
            pass
    else:
        for command in commands:
            cursor.execute(command)
        cursor.execute(sql, values)
    return cursor.fetchone()


def fills_in_values(cursor: Any) -> bool:
    """Whether Django's cursor writes the values into the SQL, as every cursor of psycopg2 does.

    Only then can it send several commands at once, or an EXECUTE: the server binds values for neither.
    """
    return isinstance(cursor.cursor, getattr(cursor.db.Database, "ClientCursor", object))


def _may_prepare(connection: Any) -> bool:
    refused = connection.settings_dict["OPTIONS"].get("prepare_threshold", 0) is None
    return not (refused or is_pooled(connection))


def _is_first(connection: Any) -> bool:
    """Whether the open block has sent nothing yet: the driver sends BEGIN with the first statement."""
    return connection.connection is not None and connection.connection.info.transaction_status == _IDLE


def _names_of(connection: Any, keeps_plans: Callable[[Any], bool]) -> set[str] | None:
    if connection.connection is None:
        connection.ensure_connection()
    raw = connection.connection
    if raw not in _names:
        _names[raw] = set() if keeps_plans(connection) else None
    return _names[raw]


def took_parameters(connection: Any) -> bool:
    """Whether the server got ``PLANNER_SETTINGS`` at startup: a pooler drops them."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT 1 FROM pg_settings WHERE name = ANY(%s) AND source = 'client'", [list(PLANNER_SETTINGS)]
        )
        return cursor.fetchone() is not None


def _has_planner_settings(connection: Any) -> bool:
    with connection.cursor() as cursor:
        settings = ", ".join(["current_setting(%s)"] * len(PLANNER_SETTINGS))
        cursor.execute(f"SELECT {settings}", list(PLANNER_SETTINGS))
        return bool(cursor.fetchone() == tuple(PLANNER_SETTINGS.values()))


def _execute(
    cursor: Any, statement: _Statement, sql: str, values: Mapping[str, Any], names: set[str]
) -> None:
    try:
        if statement.name not in names:
            cursor.execute(statement.prepare)
            names.add(statement.name)
        cursor.execute(statement.execute, [values[parameter] for parameter in statement.parameters])
    except DatabaseError as error:
        if sqlstate(error) not in _PLAN_ERRORS:
            raise
        # It was refused before it did anything.
        _names[cursor.db.connection] = None
        if cursor.db.in_atomic_block:
            with cursor.db.wrap_database_errors:
                cursor.db.connection.rollback()  # the next statement begins the transaction again
        cursor.execute(sql, values)


@lru_cache(maxsize=64)
def _statement(what: str, sql: str, before: str = "") -> _Statement:
    numbers: dict[str, int] = {}

    def number(parameter: re.Match[str]) -> str:
        return f"${numbers.setdefault(parameter[1], len(numbers) + 1)}"

    text = _PARAMETER.sub(number, sql).replace("%%", "%")
    name = f"backwave_{what}_{blake2b(text.encode(), digest_size=8).hexdigest()}"
    given = f"({', '.join(['%s'] * len(numbers))})" if numbers else ""
    return _Statement(name, f"PREPARE {name} AS {text}", f"{before}EXECUTE {name}{given}", tuple(numbers))
