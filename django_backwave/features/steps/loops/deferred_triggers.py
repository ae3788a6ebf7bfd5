"""Notices when an atomic loop's deferred triggers will run with the local settings of another row.

A loop's batches are documented, and a project may rely on them, so they stay as they are. Statements are
watched only in a PostgreSQL database that has a deferred trigger.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any

from django.db import Error

from django_backwave.store.database import batch_state
from django_backwave.worker.database.shared_transaction import (
    CachedSchemaRead,
    Schema,
    SharedTransaction,
    read_schema,
)
from django_backwave.worker.database.statement_watcher import StatementWatcher, can_watch


def _read_schema_if_it_has_triggers(connection: Any) -> Schema | None:
    with batch_state.ignoring_errors(connection):  # a hardened server may hide its catalog
        if tables := batch_state.read_tables_with_deferred_triggers(connection):
            return read_schema(connection, tables)
    return None


_schema_by_alias = defaultdict[str, CachedSchemaRead[Schema | None]](
    partial(CachedSchemaRead, _read_schema_if_it_has_triggers)
)


class DeferredTriggerWatch:
    """Calls ``warn`` once if a batch's rows leave different settings, and write to a table with a trigger."""

    def __init__(self, connection: Any, warn: Callable[[], None]) -> None:
        self._connection, self._warn = connection, warn
        self._watcher = StatementWatcher()
        self._has_warned = False
        self._transaction: SharedTransaction | None = None  # of the batch that is being watched
        self._finished_rows = self._compared_statements = 0
        self._seen_settings: list[dict[str, str]] = []  # up to two different ones

    @cached_property
    def _schema(self) -> Schema | None:
        if self._connection.vendor != "postgresql" or not can_watch(self._connection):
            return None
        return _schema_by_alias[self._connection.alias].get(self._connection)

    @contextmanager
    def watching_batch(self) -> Iterator[None]:
        """Wrap the calls for a batch's rows, inside its transaction. Call ``note_row`` after each."""
        if self._has_warned or self._schema is None:
            yield
            return
        transaction = self._transaction = SharedTransaction(self._connection, self._schema)
        self._finished_rows, self._compared_statements, self._seen_settings = 0, 0, []
        try:
            with self._watcher.watching(self._connection, transaction.notice_statement):
                yield
        finally:
            self._transaction = None
        self._compare_settings(transaction)
        with suppress(Error):
            if len(self._seen_settings) > 1 and transaction.has_deferred_triggers_to_run():
                self._has_warned = True
                self._warn()

    def note_row(self) -> None:
        """Compare the settings after a row that has named one, and after the rows 1, 2, 4, 8 and so on.

        A database function may change a setting in any row, but each comparison costs a statement.
        """
        if (transaction := self._transaction) is None:
            return
        self._finished_rows += 1
        has_named_setting = transaction.setting_statement_count > self._compared_statements
        if has_named_setting or self._finished_rows.bit_count() == 1:
            self._compared_statements = transaction.setting_statement_count
            self._compare_settings(transaction)

    def _compare_settings(self, transaction: SharedTransaction) -> None:
        if len(self._seen_settings) > 1:
            return
        with suppress(Error):  # if a row has broken the transaction, the loop's own checks explain that
            if (settings := transaction.read_changed_settings()) not in self._seen_settings:
                self._seen_settings.append(settings)
