"""Watches what a consumer's messages or a loop's rows leave in the PostgreSQL transaction that they share.

That is local settings, and writes whose deferred triggers wait for the commit. The other databases have
neither.
"""

import math
import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from django_backwave.store.database import batch_state
from django_backwave.worker import clock
from django_backwave.worker.database.local_settings import MAY_SET_LOCALLY, find_local_settings

#: A schema with thousands of tenants is slow to read. So what was read is reused for this many times as long
#: as the read took, up to the maximum.
SCHEMA_REUSE_FACTOR = 50
MAX_SCHEMA_REUSE_SECONDS = 10.0

COMMIT_SETTING = "synchronous_commit"

_MAY_SET_LOCALLY = re.compile(MAY_SET_LOCALLY)


class Schema(NamedTuple):
    """The parts of the project's schema through which one message or row can affect another."""

    tables_with_deferred_triggers: list[int]
    settings_of_functions: frozenset[str]  # any statement may call these functions, as through a trigger
    computed_name_call: re.Pattern[str] | None  # matches a call of a function that computes a setting's name


class CachedSchemaRead[Result]:
    """Calls a function that reads one database's catalog, unless its last result is still fresh."""

    def __init__(self, read: Callable[[Any], Result]) -> None:
        self._read, self._expires_at = read, -math.inf

    def get(self, connection: Any) -> Result:
        """Return the function's result for this connection's database."""
        if (began := clock.monotonic()) >= self._expires_at:
            self._result = self._read(connection)
            ended = clock.monotonic()
            self._expires_at = ended + min(SCHEMA_REUSE_FACTOR * (ended - began), MAX_SCHEMA_REUSE_SECONDS)
        return self._result


def read_schema(connection: Any, tables_with_deferred_triggers: list[int] | None = None) -> Schema:
    """Read the project's functions, and its deferred triggers unless the caller has read them already."""
    if tables_with_deferred_triggers is None:
        tables_with_deferred_triggers = batch_state.read_tables_with_deferred_triggers(connection)
    sources = batch_state.read_functions(connection, matching=MAY_SET_LOCALLY)
    functions = [(name, find_local_settings(source)) for name, source in sources]
    computing = "|".join(re.escape(name) for name, found in functions if found.has_computed_name)
    return Schema(
        tables_with_deferred_triggers,
        frozenset(setting for _, found in functions for setting in found.names),
        re.compile(rf'\b(?:{computing})"?\s*\(') if computing else None,
    )


class SharedTransaction:
    """Tracks the changes of one open transaction. Pass each statement to ``notice_statement`` beforehand."""

    def __init__(self, connection: Any, schema: Schema) -> None:
        self._connection, self._schema = connection, schema
        #: The settings that may have been changed, each with the value that it had before.
        self.original_settings: dict[str, str | None] = {}
        #: Whether a statement has computed the name of a setting, whose change therefore can't be seen.
        self.has_unknown_setting = False
        #: How many statements have named a local setting.
        self.setting_statement_count = 0
        tables = schema.tables_with_deferred_triggers
        self._written_rows = batch_state.count_written_rows(connection, tables) if tables else None
        self._track_settings(schema.settings_of_functions)

    def notice_statement(self, sql: str, with_values: Callable[[], str]) -> None:
        """Remember the local settings that a statement is about to change."""
        text, call = sql.lower(), self._schema.computed_name_call
        is_unknown = bool(call and call.search(text))
        # The ORM's statements can be very long, so cheap substring tests come first.
        if ("local" in text or "set_config" in text) and _MAY_SET_LOCALLY.search(text):
            found = find_local_settings(with_values())
            self._track_settings(found.names)
            self.setting_statement_count += bool(found.names)
            is_unknown |= found.has_computed_name
        if is_unknown:
            self.has_unknown_setting = True
            # These may be among the unknown settings, and they matter for the rest of this transaction.
            self._track_settings({"role", COMMIT_SETTING})

    def read_changed_settings(self) -> dict[str, str]:
        """Return the settings that differ from their original values now. Unset counts as empty."""
        values = batch_state.read_settings(self._connection, self.original_settings)
        return {
            name: value or ""
            for name, value in values.items()
            if (value or "") != (self.original_settings[name] or "")
        }

    def has_deferred_triggers_to_run(self) -> bool | None:
        """Whether a table with a deferred trigger was written. None if the server keeps no statistics."""
        if not (tables := self._schema.tables_with_deferred_triggers):
            return False
        count = batch_state.count_written_rows(self._connection, tables)
        return None if count is None else count != self._written_rows

    def _track_settings(self, names: Collection[str]) -> None:
        tracked = set(names)
        if "session_authorization" in tracked:  # setting it resets the role
            tracked.add("role")
        if hasattr(self._connection, "set_schema"):  # django-tenants sets the path itself, and may cache it
            tracked.discard("search_path")
        unread = sorted(tracked - self.original_settings.keys())
        self.original_settings |= batch_state.read_settings(self._connection, unread)
