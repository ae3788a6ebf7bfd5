"""Emulates autocommit mode for handlers that run inside a test's transaction.

A TestCase wraps each test in a transaction, but in a worker a handler starts outside any transaction. In a
worker, the handler's writes survive a later failure, and a database error affects only one statement. Its
outermost ``atomic()`` can be durable, and runs on-commit callbacks. One savepoint around the handler would
get most of this wrong. So the connection pretends to be in autocommit mode, and each transaction that the
handler opens becomes a savepoint.

Two differences from a worker remain. The connection's ``close()`` does nothing. And on SQLite, a foreign key
that is violated outside ``atomic()`` is reported only at the end of the test.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from django.db import connections

from django_backwave.logs import get_logger
from django_backwave.store.database.execute_wrappers import temporary_execute_wrapper
from django_backwave.store.database.open_transactions import IN_TEST_ATTRIBUTE
from django_backwave.store.postgres.plan_cache import DISABLE_SEQSCAN_SQL
from django_backwave.store.settle.atomic import SET_TIMEOUTS_SQL

logger = get_logger("testing")

#: The attributes of a connection in autocommit mode. The values are factories, so each use gets new lists.
_AUTOCOMMIT_ATTRIBUTES: dict[str, Callable[[], Any]] = {
    "atomic_blocks": list,
    "autocommit": lambda: True,
    "closed_in_transaction": lambda: False,
    "commit_on_exit": lambda: True,
    "in_atomic_block": lambda: False,
    "needs_rollback": lambda: False,
    "rollback_exc": lambda: None,
    "run_commit_hooks_on_set_autocommit_on": lambda: False,
    "run_on_commit": list,
    "savepoint_ids": list,
}

#: The savepoint that stands in for a handler's transaction. They are never nested, so one name is enough.
_SAVEPOINT_NAME = "backwave_testing"

_RAW_TRANSACTION_SQL = re.compile(
    r"\s*(?:(BEGIN|START\s+TRANSACTION)\b[^;]*|(COMMIT)|ROLLBACK)\s*;?\s*", re.IGNORECASE
)


@contextmanager
def emulate_autocommit() -> Iterator[None]:
    """Make this thread's connections behave as if they had no transaction open."""
    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                connection.validate_no_broken_transaction()
                stack.enter_context(_AutocommitEmulator(connection).installed())
        yield


def roll_back_open_transactions() -> None:
    """Roll back the transactions that a handler has begun and not ended, as a worker does."""
    connection: Any
    for connection in connections.all(initialized_only=True):
        given = connection.settings_dict["AUTOCOMMIT"]
        left_open = connection.in_atomic_block or connection.autocommit is not given
        if connection.connection is None:
            continue
        if not left_open:
            # The handler may have sent BEGIN as raw SQL, which Django doesn't track, so roll back anyway.
            # Bypass Django's rollback(), which assertNumQueries would count as a query.
            with suppress(connection.Database.Error):
                (
                    connection._rollback
                    if hasattr(connection, IN_TEST_ATTRIBUTE)
                    else connection.connection.rollback
                )()
            continue
        logger.warning(
            "action=transaction_left_open database=%s: rolled back; a handler must commit or roll back its "
            "transaction",
            connection.alias,
        )
        _set_attributes(
            connection,
            {name: make() for name, make in _AUTOCOMMIT_ATTRIBUTES.items() if name != "autocommit"},
        )
        connection.rollback()
        connection.set_autocommit(given)


class _AutocommitEmulator:
    """Lets one connection act as if it were in autocommit mode, while a transaction is open on it."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # On PostgreSQL, a failed statement aborts the whole transaction, so each needs its own savepoint.
        # On other databases, a failed statement rolls back only itself.
        self._errors_abort = connection.vendor == "postgresql"
        self._in_savepoint = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        connection = self._connection
        kept = {name: getattr(connection, name) for name in _AUTOCOMMIT_ATTRIBUTES}
        methods = {
            IN_TEST_ATTRIBUTE: lambda: self._in_savepoint,
            "_commit": self._commit,
            "_rollback": self._rollback,
            "_set_autocommit": self._set_autocommit,
            "close": self._ignore_close,
        }
        if hasattr(connection, "_start_transaction_under_autocommit"):
            methods["_start_transaction_under_autocommit"] = self._begin
        _set_attributes(connection, {name: make() for name, make in _AUTOCOMMIT_ATTRIBUTES.items()} | methods)
        try:
            with temporary_execute_wrapper(connection, self._execute):
                yield
        finally:
            try:
                self._rollback()
            finally:
                for name in methods:
                    delattr(connection, name)  # removing the instance attribute restores the class's method
                _set_attributes(connection, kept)

    # Replacements for the connection's own methods.

    def _begin(self) -> None:
        if not self._in_savepoint:
            self._execute_raw(f"SAVEPOINT {_SAVEPOINT_NAME}")
            self._in_savepoint = True

    def _commit(self) -> None:
        if not self._in_savepoint:
            return
        if self._connection.features.can_defer_constraint_checks:
            # A real COMMIT checks deferred constraints, but releasing a savepoint doesn't, so check them now.
            # On PostgreSQL, this call also defers them again after an atomic job has made them immediate.
            self._connection.check_constraints()
        self._execute_raw(f"RELEASE SAVEPOINT {_SAVEPOINT_NAME}")
        self._in_savepoint = False

    def _rollback(self) -> None:
        if self._in_savepoint:
            self._execute_raw(f"ROLLBACK TO SAVEPOINT {_SAVEPOINT_NAME}")
            self._execute_raw(f"RELEASE SAVEPOINT {_SAVEPOINT_NAME}")
            self._in_savepoint = False

    def _set_autocommit(self, autocommit: bool) -> None:
        if autocommit:
            self._commit()
        else:
            self._begin()

    def _ignore_close(self) -> None:
        """Ignore ``close()``, which would lose the test's transaction."""

    def _execute(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]
    ) -> Any:
        if isinstance(sql, str) and sql.startswith("SET TRANSACTION "):
            # Atomic jobs set the isolation level, which the test's open transaction can't change. Skip it.
            return None
        if isinstance(sql, str) and (raw := _RAW_TRANSACTION_SQL.fullmatch(sql)):
            if raw[1]:
                return self._begin()
            return self._commit() if raw[2] else self._rollback()
        # Skip BackWave's timeout and planner settings. They last until the real transaction ends, so here
        # they would stay in effect for the rest of the test.
        if sql == SET_TIMEOUTS_SQL:
            return None
        sql = sql.removeprefix(DISABLE_SEQSCAN_SQL) if isinstance(sql, str) else sql
        if not self._connection.autocommit:
            self._begin()  # with autocommit off, the first statement after a commit begins a transaction
        elif self._errors_abort and not self._in_savepoint:
            reads = isinstance(sql, str) and sql.startswith("SELECT ")
            return self._execute_in_savepoint(lambda: execute(sql, params, many, context), reads=reads)
        return execute(sql, params, many, context)

    def _execute_in_savepoint(self, execute: Callable[[], Any], *, reads: bool) -> Any:
        self._begin()
        try:
            answer = execute()
            if not reads:  # autocommit would commit the write now, so check the deferred constraints
                with self._connection.wrap_database_errors:
                    self._execute_raw("SET CONSTRAINTS ALL IMMEDIATE")
                    self._execute_raw("SET CONSTRAINTS ALL DEFERRED")
        except BaseException:
            self._rollback()
            raise
        self._execute_raw(f"RELEASE SAVEPOINT {_SAVEPOINT_NAME}")
        self._in_savepoint = False
        return answer

    def _execute_raw(self, sql: str) -> None:
        """Run SQL on the driver's cursor, so that assertNumQueries and execute wrappers don't see it."""
        with closing(self._connection.connection.cursor()) as cursor:
            cursor.execute(sql)


def _set_attributes(connection: Any, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(connection, name, value)
