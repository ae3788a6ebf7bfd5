"""Transactions that report whether a failed COMMIT may have applied their enqueues.

This module imports no models, so that its blocks can be used as decorators before the app registry is ready.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from django_backwave.core.operation import Disposition
from django_backwave.exceptions import EnqueueOutcomeUnknown
from django_backwave.store.database.errors import is_database_error, may_have_been_applied
from django_backwave.store.database.on_commit import on_commit_first
from django_backwave.store.database.open_transactions import (
    begin_read_committed,
    caller_has_transaction,
    needs_commit,
)
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock

#: A function that builds the ``PreparedEnqueue`` objects of an enqueue. They are built lazily, because only
#: an ``EnqueueOutcomeUnknown`` error needs them. Their class belongs to the client, so it isn't named here.
type PreparedFactory = Callable[[], list[Any]]


def set_disposition(error: BaseException, disposition: Disposition) -> None:
    """Record on an error whether the failed write may have been applied."""
    with suppress(AttributeError, TypeError):  # the error doesn't accept new attributes
        error.disposition = disposition  # type: ignore[attr-defined]


def mark_error_if_commit_unknown(error: BaseException, using: str) -> None:
    """Mark the error of a single-statement enqueue as UNKNOWN if the statement may have committed."""
    connection = connections[using]
    # The outcome is only in doubt in autocommit mode. Without a connection nothing was sent, and inside a
    # transaction nothing has been committed yet.
    if connection.connection is not None and not needs_commit(connection) and may_have_been_applied(error):
        set_disposition(error, Disposition.UNKNOWN)


def close_if_lost(error: BaseException, connection: BaseDatabaseWrapper) -> None:
    """Close a connection that was lost outside a transaction, so that the next query reconnects.

    Django would keep the connection until the request ends, and a management command has no request.
    """
    if needs_commit(connection) or not is_database_error(error) or not may_have_been_applied(error):
        return
    if connection.connection is not None and not connection.is_usable():
        connection.close()


@contextmanager
def closing_lost_connection(using: str) -> Iterator[None]:
    """Close the connection if the block loses it, so that a retry gets a new one."""
    try:
        yield
    except Exception as error:
        close_if_lost(error, connections[using])
        raise


class atomic_write(transaction.Atomic):  # noqa: N801 - lower case, because it is used like Django's atomic()
    """Django's ``atomic`` for a block that writes. On SQLite it takes the write lock first.

    Unless the caller has a transaction or passes ``keeps_level``, the block is READ COMMITTED. At a stricter
    level of the project's, it would fail whenever a worker has just changed one of its rows.

    An error from the transaction's COMMIT or ROLLBACK gets a ``disposition`` attribute, which says whether
    the writes may have been committed anyway.
    """

    def __init__(
        self, using: str | None, savepoint: bool = True, durable: bool = False, *, keeps_level: bool = False
    ) -> None:
        super().__init__(using, savepoint, durable)
        self._keeps_level = keeps_level

    def __enter__(self) -> None:
        using = self.using or DEFAULT_DB_ALIAS
        sets_level = not (self._keeps_level or needs_commit(connections[using]))
        super().__enter__()
        try:
            if sets_level:
                begin_read_committed(connections[using])
            take_sqlite_write_lock(using)
        except BaseException as error:
            self.__exit__(type(error), error, error.__traceback__)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with _track_commit(connections[self.using or DEFAULT_DB_ALIAS], kind):
            try:
                super().__exit__(kind, error, traceback)
            except Exception as failure:
                # Django reconnects at the end of a block whose connection was lost. If the reconnect fails
                # too, that error must not hide the one that ended the block.
                if error is None or not is_database_error(failure):
                    raise


@contextmanager
def _track_commit(
    connection: BaseDatabaseWrapper, error_type: type[BaseException] | None
) -> Iterator[list[bool]]:
    """Wrap the exit of an atomic block. Yields a list that becomes non-empty once COMMIT has succeeded.

    If the block is the outermost one, an error gets its ``disposition`` here. The disposition is UNKNOWN if
    the connection was lost before the reply to COMMIT, or if something failed after COMMIT.
    """
    committed: list[bool] = []
    is_outermost = connection.in_atomic_block and not connection.savepoint_ids
    commits = is_outermost and error_type is None and _can_commit(connection)
    if commits:
        # Reset Django's flag, which an ``on_commit`` callback that raised earlier may have left set. With the
        # flag set, Django would run the callbacks even after a failed COMMIT.
        connection.run_commit_hooks_on_set_autocommit_on = False
        on_commit_first(connection, partial(committed.append, True))
    try:
        yield committed
    except BaseException as failure:
        if is_outermost:
            unknown = commits and (bool(committed) or may_have_been_applied(failure))
            set_disposition(failure, Disposition.UNKNOWN if unknown else Disposition.KNOWN_NOT_APPLIED)
        raise


def _can_commit(connection: BaseDatabaseWrapper) -> bool:
    """Whether leaving the current block would keep its writes, instead of rolling them back."""
    return connection.in_atomic_block and not (connection.needs_rollback or connection.closed_in_transaction)


class TrackedEnqueue:
    """The jobs of one enqueue in an open transaction, and whether they are known to be committed."""

    def __init__(self, enqueued: PreparedFactory) -> None:
        self.enqueued, self.committed = enqueued, False


#: The prefixes of Django's savepoint statements. The savepoint's name follows.
_SAVEPOINT = "SAVEPOINT "
_ROLLBACK_TO = "ROLLBACK TO SAVEPOINT "


class _EnqueueTracker:
    """Tracks the enqueues of one open transaction."""

    def __init__(self) -> None:
        self.enqueues: list[TrackedEnqueue] = []
        self._savepoints: dict[str, int] = {}  # by savepoint name: the number of enqueues before it

    def track_savepoints(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
    ) -> Any:
        """An execute wrapper that forgets the enqueues which a rollback to a savepoint has undone."""
        done = execute(sql, params, many, context)
        if isinstance(sql, str):  # it may also be bytes, or a driver's SQL object
            if sql.startswith(_SAVEPOINT):
                self._savepoints[sql.removeprefix(_SAVEPOINT)] = len(self.enqueues)
            elif sql.startswith(_ROLLBACK_TO):
                del self.enqueues[self._savepoints.get(sql.removeprefix(_ROLLBACK_TO), len(self.enqueues)) :]
        return done


#: For each connection, one entry per open ``atomic_tracking_enqueues`` block: the outermost block's tracker,
#: or None for a nested block. No lock is needed, because a connection belongs to one thread.
_trackers: WeakKeyDictionary[BaseDatabaseWrapper, list[_EnqueueTracker | None]] = WeakKeyDictionary()


def track_enqueue(connection: BaseDatabaseWrapper, enqueued: PreparedFactory) -> TrackedEnqueue:
    """Record an enqueue in an open transaction, so that its outermost block can report the outcome."""
    tracked = TrackedEnqueue(enqueued)
    block = next((block for block in reversed(_trackers.get(connection, ())) if block), None)
    if block is not None:
        block.enqueues.append(tracked)
    return tracked


class atomic_tracking_enqueues(transaction.Atomic):  # noqa: N801 - lower case, because it is used like Django's atomic()
    """An atomic block that tracks its enqueues, and raises EnqueueOutcomeUnknown if COMMIT is in doubt.

    The instance holds no state, so it works as a decorator in any thread. Enqueues in nested blocks, whether
    of this class or of Django's ``atomic``, belong to the outermost block.
    """

    def __enter__(self) -> None:
        connection = connections[self.using or DEFAULT_DB_ALIAS]
        block = None if caller_has_transaction(connection) else _EnqueueTracker()
        super().__enter__()
        _trackers.setdefault(connection, []).append(block)
        if block is not None:
            connection.execute_wrappers.append(block.track_savepoints)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End the block, and record on its enqueues whether they were committed."""
        connection = connections[self.using or DEFAULT_DB_ALIAS]
        block = _trackers[connection].pop()
        if block is None:
            super().__exit__(kind, error, traceback)
            return
        connection.execute_wrappers.remove(block.track_savepoints)
        commits = kind is None and _can_commit(connection)
        try:
            with _track_commit(connection, kind) as committed:
                super().__exit__(kind, error, traceback)
        except BaseException as failure:
            if committed:
                _mark_committed(block.enqueues)
                # COMMIT succeeded and a later step raised, so the error must not say that it is in doubt.
                vars(failure).pop("disposition", None)
            elif commits and block.enqueues and getattr(failure, "disposition", None) is Disposition.UNKNOWN:
                prepared = [replace(one, of_block=True) for each in block.enqueues for one in each.enqueued()]
                raise outcome_unknown_error(prepared, connection.alias) from failure
            raise
        if commits:
            _mark_committed(block.enqueues)


def _mark_committed(enqueues: list[TrackedEnqueue]) -> None:
    for each in enqueues:
        each.committed = True


def outcome_unknown_error(prepared: list[Any], using: str) -> EnqueueOutcomeUnknown:
    """Build the error for enqueues that may or may not have been committed."""
    jobs = "1 job was" if len(prepared) == 1 else f"{len(prepared):,} jobs were"
    more = (
        " whether the block was committed."
        if any(each.of_block for each in prepared)
        else ", or enqueue() to make sure that the job exists once."
    )
    return EnqueueOutcomeUnknown(
        f"The connection to {using!r} was lost while {jobs} being enqueued, so the enqueue may or may not "
        "have happened. Don't enqueue again. For each item in this error's `prepared`, call resolve() to "
        f"find out{more}",
        prepared,
    )
