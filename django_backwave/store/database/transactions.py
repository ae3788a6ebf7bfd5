"""Transactions that report whether a failed COMMIT may have applied their enqueues.

Needs no models, so that a block can be used as a decorator before the app registry is ready.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from traceback import walk_stack
from types import TracebackType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from django_backwave.core.operation import Disposition
from django_backwave.exceptions import EnqueueOutcomeUnknown
from django_backwave.store.database.errors import in_doubt, is_of_database
from django_backwave.store.database.open_transactions import caller_has_transaction, is_of_test, needs_commit

if TYPE_CHECKING:
    from django_backwave.client.prepared import PreparedEnqueue

#: Builds the prepared enqueues, which are needed only after an error.
type Prepared = Callable[[], list[PreparedEnqueue]]


def calling_back(*, only_after_commit: bool = False) -> Iterator[str]:
    """Yield the aliases whose ``on_commit`` callbacks are running, the innermost first.

    ``only_after_commit`` leaves out callbacks that no COMMIT has preceded: Django calls one at once if there
    is no transaction, and a test may capture and call them.

    This reads the stack, because the connection's own flag stays set after a callback has failed.
    """
    for frame, _ in walk_stack(None):
        match frame.f_code.co_qualname:
            case "BaseDatabaseWrapper.run_and_clear_commit_hooks":
                yield frame.f_locals["self"].alias
            case "BaseDatabaseWrapper.on_commit" if not only_after_commit:
                yield frame.f_locals["self"].alias
            case "TestCase.captureOnCommitCallbacks" if not only_after_commit:
                yield frame.f_locals["using"]


def is_pooled(connection: BaseDatabaseWrapper) -> bool:
    """Whether PostgreSQL is behind a pooler, which may give each transaction another session."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        # A pooler makes up its ids.
        return bool(cursor.fetchone()[0] != connection.connection.info.backend_pid)


def session_of(raw: Any) -> tuple[int, float]:
    """Return the process id and the age in seconds of the session that PostgreSQL's driver talks to."""
    with raw.cursor() as cursor:
        cursor.execute(
            "SELECT pid, extract(epoch FROM clock_timestamp() - backend_start)::float8 "
            "FROM pg_stat_activity WHERE pid = pg_backend_pid()"
        )
        pid, age = cursor.fetchone()
    return pid, age


def dispose(error: BaseException, disposition: Disposition) -> None:
    """Set an error's disposition."""
    with suppress(AttributeError, TypeError):  # it takes no attributes
        error.disposition = disposition  # type: ignore[attr-defined]


def dispose_statement(error: BaseException, using: str) -> None:
    """Set the disposition of an error in the one statement of an enqueue without a transaction."""
    connection = connections[using]
    # Without a connection nothing was sent; inside a transaction nothing was committed.
    if connection.connection is not None and not needs_commit(connection) and in_doubt(error):
        dispose(error, Disposition.UNKNOWN)


def drop_lost(error: BaseException, connection: BaseDatabaseWrapper) -> None:
    """Close a connection that was lost outside a transaction, so that what follows opens another one.

    Django would keep it until the request ends, and a command has no request.
    """
    if needs_commit(connection) or not is_of_database(error) or not in_doubt(error):
        return
    if connection.connection is not None and not connection.is_usable():
        connection.close()


@contextmanager
def dropping_lost(using: str) -> Iterator[None]:
    """Close the connection if the block loses it, so that a retry gets a new one."""
    try:
        yield
    except Exception as error:
        drop_lost(error, connections[using])
        raise


#: It changes no row, but SQLite takes the write lock for it.
_TAKE_WRITE_LOCK = 'UPDATE "django_backwave_job" SET "state" = "state" WHERE 0'


def will_write(using: str) -> None:
    """On SQLite, take the write lock for the open transaction, if there is one. Call it before any read.

    SQLite waits for that lock only in a transaction that has read nothing yet. Otherwise it fails at once.
    """
    connection = connections[using]
    if connection.vendor == "sqlite" and needs_commit(connection) and not _needs_no_lock(connection):
        with connection.cursor() as cursor:
            cursor.execute(_TAKE_WRITE_LOCK)


def _needs_no_lock(connection: BaseDatabaseWrapper) -> bool:
    """Whether BEGIN has taken the lock, or the transaction is a TestCase's, which may count its queries."""
    if not connection.in_atomic_block or not connection.commit_on_exit:  # Django has sent no BEGIN
        return False
    mode = str(connection.settings_dict["OPTIONS"].get("transaction_mode")).upper()
    return mode in ("IMMEDIATE", "EXCLUSIVE") or any(map(is_of_test, connection.atomic_blocks))


class committing(transaction.Atomic):  # noqa: N801 - it is used as Django's function is
    """Django's ``atomic`` for a block that writes. On SQLite it takes the write lock first.

    An error that the end of the transaction raises has a ``disposition``.
    """

    def __init__(self, using: str | None, savepoint: bool = True, durable: bool = False) -> None:
        super().__init__(using, savepoint, durable)

    def __enter__(self) -> None:
        super().__enter__()
        try:
            will_write(self.using or DEFAULT_DB_ALIAS)
        except BaseException as error:
            self.__exit__(type(error), error, error.__traceback__)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with _ending(connections[self.using or DEFAULT_DB_ALIAS], kind):
            try:
                super().__exit__(kind, error, traceback)
            except Exception as failure:
                # Django connects again at the end of a block whose connection was lost. If that fails too, it
                # must not hide what has ended the block.
                if error is None or not is_of_database(failure):
                    raise


@contextmanager
def _ending(connection: BaseDatabaseWrapper, kind: type[BaseException] | None) -> Iterator[list[bool]]:
    """Surround the end of a block; give a list that has an item once its COMMIT has succeeded.

    If the transaction ends with the block, an error gets its ``disposition`` here. That is unknown where the
    connection was lost in COMMIT before the answer came, and where something has failed after COMMIT.
    """
    landed: list[bool] = []
    ends = connection.in_atomic_block and not connection.savepoint_ids
    commits = ends and kind is None and _is_sound(connection)
    if commits:
        # An earlier callback that failed may have left this flag set. Django would then run the callbacks
        # after a failed COMMIT, too.
        connection.run_commit_hooks_on_set_autocommit_on = False
        when_committed(connection, partial(landed.append, True))
    try:
        yield landed
    except BaseException as failure:
        if ends:
            unknown = commits and (bool(landed) or in_doubt(failure))
            dispose(failure, Disposition.UNKNOWN if unknown else Disposition.KNOWN_NOT_APPLIED)
        raise


def when_committed(connection: BaseDatabaseWrapper, note: Callable[[], None]) -> None:
    """Call ``note`` as soon as the open transaction's COMMIT has succeeded. It must write nothing.

    It comes before the application's callbacks, because each of them may fail, hang or open a transaction.
    """
    connection.run_on_commit.insert(0, (set(), note, False))


def _is_sound(connection: BaseDatabaseWrapper) -> bool:
    """Whether the end of a block keeps what was written in it."""
    return connection.in_atomic_block and not (connection.needs_rollback or connection.closed_in_transaction)


def isolate_callbacks(using: str, failed: Callable[[BaseException], None]) -> None:
    """Let each callback of the open transaction run even if an earlier one raises, and report errors."""

    def run(callback: Callable[[], object]) -> None:
        try:
            callback()
        except BaseException as error:
            failed(error)

    connection: Any = connections[using]
    connection.run_on_commit = [(ids, partial(run, each), False) for ids, each, _ in connection.run_on_commit]


class Note:
    """The jobs of one enqueue in an open transaction, and whether they are known to be committed."""

    def __init__(self, enqueued: Prepared) -> None:
        self.enqueued, self.committed = enqueued, False


#: How Django begins these statements, before the savepoint's name.
_SAVEPOINT, _ROLLBACK_TO = "SAVEPOINT ", "ROLLBACK TO SAVEPOINT "


class _Block:
    """An open block that knows its enqueues."""

    def __init__(self) -> None:
        self.notes: list[Note] = []
        self._savepoints: dict[str, int] = {}  # each with the number of notes when it was made

    def watch(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
    ) -> Any:
        """Drop what was enqueued since a savepoint to which the transaction is rolled back."""
        done = execute(sql, params, many, context)
        if isinstance(sql, str):  # it may be bytes, or an object of the driver's
            if sql.startswith(_SAVEPOINT):
                self._savepoints[sql.removeprefix(_SAVEPOINT)] = len(self.notes)
            elif sql.startswith(_ROLLBACK_TO):
                del self.notes[self._savepoints.get(sql.removeprefix(_ROLLBACK_TO), len(self.notes)) :]
        return done


#: The open blocks of each connection, None for one inside another. A connection belongs to one thread.
_blocks: WeakKeyDictionary[BaseDatabaseWrapper, list[_Block | None]] = WeakKeyDictionary()


def note(connection: BaseDatabaseWrapper, enqueued: Prepared) -> Note:
    """Record an enqueue in an open transaction; the block that commits it will know."""
    made = Note(enqueued)
    block = next((block for block in reversed(_blocks.get(connection, ())) if block), None)
    if block is not None:
        block.notes.append(made)
    return made


class knowing(transaction.Atomic):  # noqa: N801 - it is used as Django's function is
    """A block that knows its enqueues: they are committed, or its COMMIT raises EnqueueOutcomeUnknown.

    It keeps nothing of its own, so that it serves as a decorator, in any thread. A block inside it, ours or
    Django's, is a part of it.
    """

    def __enter__(self) -> None:
        connection = connections[self.using or DEFAULT_DB_ALIAS]
        block = None if caller_has_transaction(connection) else _Block()
        super().__enter__()
        _blocks.setdefault(connection, []).append(block)
        if block is not None:
            connection.execute_wrappers.append(block.watch)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End the block, and tell its enqueues whether they were committed."""
        connection = connections[self.using or DEFAULT_DB_ALIAS]
        block = _blocks[connection].pop()
        if block is None:
            super().__exit__(kind, error, traceback)
            return
        connection.execute_wrappers.remove(block.watch)
        keeps = kind is None and _is_sound(connection)
        try:
            with _ending(connection, kind) as landed:
                super().__exit__(kind, error, traceback)
        except BaseException as failure:
            if landed:
                _confirm(block.notes)
                vars(failure).pop("disposition", None)  # the error is from after the commit
            elif keeps and block.notes and getattr(failure, "disposition", None) is Disposition.UNKNOWN:
                prepared = [replace(one, of_block=True) for each in block.notes for one in each.enqueued()]
                raise outcome_unknown(prepared, connection.alias) from failure
            raise
        if keeps:
            _confirm(block.notes)


def _confirm(notes: list[Note]) -> None:
    for each in notes:
        each.committed = True


def outcome_unknown(prepared: list[PreparedEnqueue], using: str) -> EnqueueOutcomeUnknown:
    """Return the error that has what may have been enqueued, or not."""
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


def is_durable(using: str) -> bool:
    """Whether a commit on this connection is on disk when it returns, by the database's settings.

    Disks, replicas and file systems are not checked.
    """
    connection = connections[using]
    with connection.cursor() as cursor:

        def ask(sql: str) -> Any:
            cursor.execute(sql)
            return cursor.fetchone()[0]

        match connection.vendor:
            case "postgresql":
                return bool(ask("SHOW fsync") == "on" and ask("SHOW synchronous_commit") != "off")
            case "sqlite":
                journal = ask("PRAGMA journal_mode")
                return journal not in ("memory", "off") and int(ask("PRAGMA synchronous")) >= _SQLITE_FULL
        return int(ask("SELECT @@innodb_flush_log_at_trx_commit")) == 1


_SQLITE_FULL = 2


def non_atomic[View: Callable[..., Any]](view: View) -> View:
    """Keep ATOMIC_REQUESTS from opening a transaction around a view, on every database."""
    for alias in connections:
        view = transaction.non_atomic_requests(using=alias)(view)
    return view
