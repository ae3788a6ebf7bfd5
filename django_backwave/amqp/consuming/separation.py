"""Keeps apart the messages that share a PostgreSQL transaction, as if each had its own.

- A message's local settings, such as a tenant for row-level security, are restored before the next message.
- A deferred trigger must see the settings and the rows as its own message has left them. So a message that
  writes to a table with such a trigger is the last of its transaction.

The other databases have neither local settings nor deferred triggers.
"""

import math
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django.db import connections

from django_backwave.amqp.consuming.local_settings import (
    MAY_SET_LOCALLY,
    find_local_settings,
    find_mentioned_settings,
)
from django_backwave.amqp.consuming.statement_watcher import StatementWatcher, can_watch
from django_backwave.amqp.store import batch_state
from django_backwave.worker import clock
from django_backwave.worker.database.session_sql import changes_session

#: A schema with thousands of tenants is slow to read. So what was read is reused for this many times as long
#: as the read took, up to the maximum.
SCHEMA_REUSE_FACTOR = 50
MAX_SCHEMA_REUSE_SECONDS = 10.0

_COMMIT_SETTING = "synchronous_commit"

#: The values of that setting, from the least durable to the most.
_COMMIT_LEVELS = ("off", "local", "remote_write", "on", "remote_apply")

_MAY_SET_LOCALLY = re.compile(MAY_SET_LOCALLY)


class _Schema(NamedTuple):
    """The parts of the project's schema through which one message can affect another."""

    tables_with_deferred_triggers: list[int]
    settings_of_functions: frozenset[str]  # any statement may call these functions, as through a trigger
    computed_name_call: re.Pattern[str] | None  # matches a call of a function that computes a setting's name
    session_changing_functions: list[tuple[re.Pattern[str], str]]  # a pattern for the call, and the source


class MessageSeparator:
    """Separates the messages in each transaction of one broker queue."""

    def __init__(self, using: str) -> None:
        self._using, self._watcher = using, StatementWatcher()
        self._schema, self._schema_expires_at = _Schema([], frozenset(), None, []), -math.inf

    @contextmanager
    def separating(self, messages: int) -> Iterator[Callable[[], bool]]:
        """Wrap the handlers of up to ``messages`` messages, inside their transaction.

        Call the yielded function between two handlers. If it returns False, leave the block and commit.
        """
        connection = connections[self._using]
        if messages < 2 or connection.vendor != "postgresql":
            yield lambda: True
        elif not can_watch(connection):
            yield lambda: False
        else:
            transaction = _SharedTransaction(connection, self._current_schema(connection))
            with self._watcher.watching(connection, transaction.notice_statement):
                yield transaction.prepare_next_message
            transaction.prepare_commit()

    def _current_schema(self, connection: Any) -> _Schema:
        if (began := clock.monotonic()) >= self._schema_expires_at:
            self._schema = _read_schema(connection)
            ended = clock.monotonic()
            reuse_seconds = min(SCHEMA_REUSE_FACTOR * (ended - began), MAX_SCHEMA_REUSE_SECONDS)
            self._schema_expires_at = ended + reuse_seconds
        return self._schema


def _read_schema(connection: Any) -> _Schema:
    sources = batch_state.read_functions(connection, matching=MAY_SET_LOCALLY)
    functions = [(name, find_local_settings(source)) for name, source in sources]
    computing = "|".join(re.escape(name) for name, found in functions if found.has_computed_name)
    return _Schema(
        batch_state.read_tables_with_deferred_triggers(connection),
        frozenset(setting for _, found in functions for setting in found.names),
        _compile_call(computing) if computing else None,
        [
            (_compile_call(re.escape(name)), source.lower())
            for name, source in sources
            if changes_session(source, None, connection)
        ],
    )


def _compile_call(name_pattern: str) -> re.Pattern[str]:
    return re.compile(rf'\b(?:{name_pattern})"?\s*\(')


class _SharedTransaction:
    """Tracks what the messages of one transaction change."""

    def __init__(self, connection: Any, schema: _Schema) -> None:
        self._connection, self._schema = connection, schema
        self._original: dict[str, str | None] = {}  # each setting's value before any message has changed it
        self._changed: set[str] = set()  # the settings that the current message may have changed
        self._commit_levels: set[str | None] = set()  # one for each message; None if it has chosen none
        self._can_restore = True
        self._is_own_statement = False
        tables = schema.tables_with_deferred_triggers
        self._written_rows = batch_state.count_written_rows(connection, tables) if tables else None
        self._track_settings(schema.settings_of_functions)

    def notice_statement(self, sql: str, with_values: Callable[[], str]) -> None:
        """Remember the local settings that a handler's statement is about to change."""
        if self._is_own_statement:
            return
        text, call = sql.lower(), self._schema.computed_name_call
        is_unknown = bool(call and call.search(text))
        # The ORM's statements can be very long, so cheap substring tests come first.
        if ("local" in text or "set_config" in text) and _MAY_SET_LOCALLY.search(text):
            text = with_values().lower()
            found = find_local_settings(text)
            self._track_settings(found.names)
            is_unknown |= found.has_computed_name
        called = [source for each, source in self._schema.session_changing_functions if each.search(text)]
        if self._original and any(map(self._sets_tracked_name_for_session, [text, *called])):
            self._can_restore = False  # the old value would hide the session's new one from later messages
        if is_unknown:
            self._can_restore = False
            # These may be among the unknown settings, and they matter for the rest of this transaction.
            self._track_settings({"role", _COMMIT_SETTING})

    def prepare_next_message(self) -> bool:
        """Restore the last message's local settings. Return False instead if no message may follow it."""
        if not self._can_restore or self._has_deferred_triggers_to_run():
            return False
        self._restore_settings()
        self._track_settings(self._schema.settings_of_functions)
        return True

    def prepare_commit(self) -> None:
        """End the last message, and make the commit as durable as any of the messages has asked for."""
        if self._changed:
            # Its triggers need its settings, but the consumer's own statements may fail under its role.
            batch_state.run_deferred_triggers(self._connection)
        self._restore_settings()
        if usual := self._original.get(_COMMIT_SETTING):
            strongest = max((each or usual for each in self._commit_levels), key=_COMMIT_LEVELS.index)
            batch_state.set_locally(self._connection, {_COMMIT_SETTING: strongest})

    def _sets_tracked_name_for_session(self, text: str) -> bool:
        names = find_mentioned_settings(text, self._original)
        if not (names and changes_session(text, None, self._connection)):
            return False
        return not names <= find_local_settings(text).names

    def _has_deferred_triggers_to_run(self) -> bool:
        if not (tables := self._schema.tables_with_deferred_triggers):
            return False
        count = batch_state.count_written_rows(self._connection, tables)
        return count is None or count != self._written_rows

    def _track_settings(self, names: Collection[str]) -> None:
        tracked = set(names)
        if "session_authorization" in tracked:  # setting it resets the role
            tracked.add("role")
        if hasattr(self._connection, "set_schema"):  # django-tenants sets the path itself, and may cache it
            tracked.discard("search_path")
        if unread := sorted(tracked - self._original.keys()):
            self._original |= batch_state.read_settings(self._connection, unread)
        self._changed |= tracked

    def _restore_settings(self) -> None:
        changed, self._changed = self._changed, set()
        chosen = batch_state.read_settings(self._connection, changed & {_COMMIT_SETTING})
        self._commit_levels.add(chosen.get(_COMMIT_SETTING))
        self._is_own_statement = True
        try:
            batch_state.set_locally(self._connection, {name: self._original[name] for name in changed})
        finally:
            self._is_own_statement = False
