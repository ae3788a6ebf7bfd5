"""Sends the statements of a migration so that they don't block other sessions for long.

While an ``ALTER TABLE`` waits for its lock, every later statement on that table waits behind it. So it waits
only briefly, and is retried after a pause. A migration that gives up is left half done, and the next run
skips what exists already.
"""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from textwrap import shorten
from typing import Any

from django.core.management import CommandError
from django.db import DatabaseError, InterfaceError, InternalError, connections, transaction

from django_backwave.base.durations import format_duration
from django_backwave.store.database.errors import (
    is_deadlock,
    is_duplicate_schema_object,
    is_lock_timeout,
    is_statement_timeout,
    one_line_message,
)
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.store.database.server import is_behind_pooler
from django_backwave.store.migrate.blockers import describe_remedy, describe_session, find_blocker

#: How long a statement waits for its lock. On PostgreSQL this exceeds the one second after which the server
#: cancels a blocking autovacuum. MySQL accepts only whole seconds.
POSTGRES_WAIT_SECONDS = 1.2
MYSQL_WAIT_SECONDS = 1

#: Seconds between two tries. The pause doubles, so that retries during a long backup rarely block others.
FIRST_PAUSE = 1.0
LONGEST_PAUSE = 10.0

#: The largest timeout that PostgreSQL accepts.
_MAX_TIMEOUT_MILLIS = 2**31 - 1

_CHANGE = re.compile(r"(?P<verb>CREATE TABLE|ALTER TABLE|ALTER INDEX|CREATE .*? ON) [\"`](?P<table>\w+)")
_INDEX = re.compile(r'(?P<create>CREATE (?:UNIQUE )?INDEX )(?:CONCURRENTLY )?(?=.*?"(?P<name>\w+)" ON )')

_INVALID_INDEX = """
    SELECT i.indexrelid::regclass::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
     WHERE i.indrelid = to_regclass(%s) AND c.relname = %s AND NOT i.indisvalid
"""


class StatementSender:
    """An execute wrapper that sends DDL with short lock waits, and retries for up to ``timeout`` seconds."""

    def __init__(self, migration: str, *, using: str, timeout: float, report: Callable[[str], None]) -> None:
        self._migration = migration
        self._using = using
        self._timeout = timeout
        self._report = report
        self._new_tables: set[str] = set()

    def __call__(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Mapping[str, Any]
    ) -> Any:
        """Send a statement. A statement that changes no table is passed through unchanged."""
        change = _CHANGE.match(sql)
        if not change or needs_commit(connections[self._using]):
            return execute(sql, params, many, context)
        table = change["table"]
        if change["verb"] == "CREATE TABLE":
            self._new_tables.add(table)

        def send(text: str) -> None:
            execute(text, params, many, context)

        index = _INDEX.match(sql)
        try:
            if index and (table not in self._new_tables or "CONCURRENTLY" in index[0]):
                concurrent = f"{index['create']}CONCURRENTLY {sql[index.end() :]}"
                self._build_index(send, concurrent, index["name"], table)
            else:
                self._send_with_retries(send, sql, table)
        except DatabaseError as error:
            if not is_duplicate_schema_object(error):
                raise
            self._report(f"Done by an earlier run: {shorten(sql, 90, placeholder=' ...')}")
        return None

    def _send_with_retries(self, send: Callable[[str], None], sql: str, table: str) -> None:
        """Retry a statement until it gets its lock. Its run time doesn't count towards the timeout."""
        postgres = is_postgres(self._using)
        wait = POSTGRES_WAIT_SECONDS if postgres else MYSQL_WAIT_SECONDS
        left, pause = self._timeout, FIRST_PAUSE
        named: set[int | None] = set()
        while True:
            try:
                with (_postgres_short_lock_wait if postgres else _mysql_short_lock_wait)(self._using):
                    return send(sql)
            except DatabaseError as error:
                if not _was_blocked(error):
                    raise
                left -= wait
                if left <= 0:
                    raise self._lock_timeout_error(table, index=False) from error
            session = find_blocker(table, index=False, using=self._using)
            if (session_id := session and session.id) not in named:
                named.add(session_id)
                self._report(f"Table {table} is in use by {describe_session(session)}. Trying again.")
            time.sleep(min(pause, left))
            left, pause = left - pause, min(2 * pause, LONGEST_PAUSE)

    def _build_index(self, send: Callable[[str], None], sql: str, name: str, table: str) -> None:
        """Build a PostgreSQL index concurrently. Its wait blocks no other session, so it needs no retries."""
        if session := find_blocker(table, index=True, using=self._using):
            self._report(f"Index {name} waits for {describe_session(session)}. That blocks nobody.")
        limits = {
            "lock_timeout": min(_MAX_TIMEOUT_MILLIS, round(self._timeout * 1000) or 1),
            "statement_timeout": 0,
        }
        # Behind a connection pooler, leave the timeouts alone: other clients would inherit the session.
        pooled = is_behind_pooler(connections[self._using])
        try:
            with nullcontext() if pooled else _session_settings(limits, self._using):
                _drop_if_invalid(name, table, self._using)
                send(sql)
        except DatabaseError as error:
            if pooled and (_was_blocked(error) or is_statement_timeout(error)):
                raise CommandError(
                    f"{self._migration}: the build of index {name} was ended ({one_line_message(error)}). "
                    "Behind a pooler the server's timeouts can't be lifted. Nothing is lost: "
                    "run migrate again with settings that bypass the pooler."
                ) from error
            if _was_blocked(error):
                raise self._lock_timeout_error(table, index=True) from error
            raise

    def _lock_timeout_error(self, table: str, *, index: bool) -> CommandError:
        session = find_blocker(table, index=index, using=self._using)
        self._report("Giving up.\n")
        what = f"an index of {table} waits for" if index else f"table {table} is in use by"
        return CommandError(
            f"{self._migration} gave up after {format_duration(self._timeout)}: {what} "
            f"{describe_session(session)}. Nothing is lost, and migrate continues from here when you run it "
            f"again. {describe_remedy(session, self._using)} To wait longer, "
            "raise BACKWAVE['MIGRATE_TIMEOUT']."
        )


def _drop_if_invalid(name: str, table: str, using: str) -> None:
    """Drop the invalid index that an interrupted build has left."""
    with connections[using].cursor() as cursor:

        def invalid() -> Any:
            cursor.execute(_INVALID_INDEX, [connections[using].ops.quote_name(table), name])
            return cursor.fetchone()

        if row := invalid():
            try:
                cursor.execute(f"DROP INDEX CONCURRENTLY {row[0]}")
            except InternalError:
                # The server may still have been building the index for a killed client. If that build has
                # succeeded, the drop fails, but the index is valid and nothing is wrong.
                if invalid():
                    raise


def _was_blocked(error: DatabaseError) -> bool:
    return is_lock_timeout(error) or is_deadlock(error)


@contextmanager
def _postgres_short_lock_wait(using: str) -> Iterator[None]:
    # SET LOCAL limits the settings to this transaction, because the session may belong to a pooler.
    with transaction.atomic(using=using), connections[using].cursor() as cursor:
        cursor.execute(f"SET LOCAL lock_timeout = {round(POSTGRES_WAIT_SECONDS * 1000):d}")
        cursor.execute("SET LOCAL statement_timeout = 0")
        yield


@contextmanager
def _mysql_short_lock_wait(using: str) -> Iterator[None]:
    connection: Any = connections[using]
    unlimited = {"max_statement_time": 0} if connection.mysql_is_mariadb else {}
    with _session_settings({"lock_wait_timeout": MYSQL_WAIT_SECONDS, **unlimited}, using):
        yield


@contextmanager
def _session_settings(settings: Mapping[str, int], using: str) -> Iterator[None]:
    """Change database session settings within the block. Restore them afterwards, for later migrations."""
    ask = "SHOW {}" if is_postgres(using) else "SELECT @@SESSION.{}"
    before = {}
    with connections[using].cursor() as cursor:
        for name, value in settings.items():
            cursor.execute(ask.format(name))
            before[name] = cursor.fetchone()[0]
            cursor.execute(f"SET SESSION {name} = {value:d}")
    try:
        yield
    finally:
        # If the connection is lost, that error is already propagating, so don't raise another.
        with suppress(DatabaseError, InterfaceError), connections[using].cursor() as cursor:
            for name, value in before.items():
                cursor.execute(f"SET SESSION {name} = {value!r}")
