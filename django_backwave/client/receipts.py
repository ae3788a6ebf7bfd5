"""Reports whether an enqueue was committed: through receipts, errors and ``atomic()``."""

import threading
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Self, overload
from uuid import UUID

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections
from django.db.transaction import TransactionManagementError

from django_backwave.conf import jobs_database
from django_backwave.core.operation import Confirmed, Disposition
from django_backwave.store.database.errors import is_database_error, may_have_been_applied
from django_backwave.store.database.open_transactions import caller_has_transaction, needs_commit
from django_backwave.store.database.server import are_commits_durable
from django_backwave.store.database.transactions import (
    PreparedFactory,
    TrackedEnqueue,
    atomic_tracking_enqueues,
    close_if_lost,
    outcome_unknown_error,
    set_disposition,
    track_enqueue,
)


class Receipt:
    """Says whether an enqueue is known to be committed."""

    __slots__ = ("_confirmed", "_note", "_using", "_written")

    def __init__(self, using: str, note: TrackedEnqueue | None, written: UUID | None = None) -> None:
        self._using, self._note, self._written = using, note, written
        self._confirmed: Confirmed | None = None

    def __repr__(self) -> str:
        return f"<Receipt {'pending' if self._is_pending else 'committed'}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the current state. The copy of a pending receipt stays pending, even after the commit."""
        return _copy, (self._using, Confirmed.IN_TRANSACTION if self._is_pending else self._confirmed)

    @property
    def _is_pending(self) -> bool:
        return self._confirmed is Confirmed.IN_TRANSACTION or (
            self._note is not None and not self._note.committed
        )

    @property
    def confirmed(self) -> Confirmed:
        """Whether the enqueue is committed, and durably so.

        "in_transaction": no commit is known. Outside a transaction, the receipt first queries for the job.
        "committed_durable": with the database's settings, not even a power loss undoes the commit. This does
        not cover replicas or the disk's own cache. After Django's own ``atomic()``, read this property before
        the job is pruned.
        """
        if self._is_pending and not self._check_for_commit():
            return Confirmed.IN_TRANSACTION
        if self._confirmed is None:
            durable = are_commits_durable(self._using)
            self._confirmed = Confirmed.COMMITTED_DURABLE if durable else Confirmed.COMMITTED
        return self._confirmed

    def _check_for_commit(self) -> bool:
        from django_backwave.store.enqueue.prepared_enqueues import is_applied

        if self._note is None or self._written is None or caller_has_transaction(connections[self._using]):
            return False
        with suppress(SynchronousOnlyOperation):  # async code can't query here; it should call aconfirmed()
            self._note.committed |= is_applied(self._written, using=self._using)
        return self._note.committed

    async def aconfirmed(self) -> Confirmed:
        """The async version of ``confirmed``, which may query the database."""
        return await sync_to_async(lambda: self.confirmed)()


def _copy(using: str, confirmed: Confirmed | None) -> Receipt:
    receipt = Receipt(using, None)
    receipt._confirmed = confirmed
    return receipt


class EnqueueTracker:
    """A context manager around an enqueue, which tells the caller whether a failed enqueue wrote its jobs.

    It sets ``disposition`` on every exception that leaves the block. If the connection was lost and the jobs
    may have been written, it raises EnqueueOutcomeUnknown instead.
    """

    __slots__ = ("_call", "_connection", "_pending", "_prepared", "_written")

    def __init__(self) -> None:
        self._pending, self._written = False, False
        self._connection: Any = None
        self._prepared: PreparedFactory = list
        self._call = _async_call.get()
        if self._call is not None:
            # Clear the variable, so that a nested enqueue by a hook or a signal receiver is not taken for
            # the enqueue that the coroutine awaits.
            _async_call.set(None)

    def before_send(self, using: str, prepared: PreparedFactory) -> None:
        """Record the database and the jobs that are about to be inserted, to report them after an error."""
        if self._call is not None:
            self._call.before_send(prepared)
        self._connection, self._prepared = connections[using], prepared
        # Note now whether a transaction is open, because a lost connection would no longer show that.
        self._pending = needs_commit(self._connection)

    def record_write(self, written: UUID) -> Receipt:
        """Record that the insert has succeeded, and return a ``Receipt`` for it.

        ``written`` is the id of one inserted job. The receipt can look it up to see whether it was committed.
        """
        self._written = True
        pending = self._pending and caller_has_transaction(self._connection)
        tracked = track_enqueue(self._connection, self._prepared) if pending else None
        return Receipt(self._connection.alias, tracked, written)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Record on any exception whether the jobs may have been written, or raise EnqueueOutcomeUnknown."""
        if error is None:
            return
        if self._connection is not None:
            close_if_lost(error, self._connection)
        if not self._is_outcome_unknown(error):
            set_disposition(error, Disposition.KNOWN_NOT_APPLIED)
        elif self._connection is not None and is_database_error(error) and not self._pending:
            raise outcome_unknown_error(self._prepared(), self._connection.alias) from error
        else:
            set_disposition(error, Disposition.UNKNOWN)

    def _is_outcome_unknown(self, error: BaseException) -> bool:
        if self._pending and is_database_error(error) and may_have_been_applied(error):
            return False  # a transaction whose connection is lost is never committed
        if self._pending and isinstance(error, TransactionManagementError):
            return False  # a signal receiver's database error broke the transaction, so it will roll back
        return self._written or getattr(error, "disposition", None) is Disposition.UNKNOWN


class _CancellableEnqueue:
    """The state that a coroutine shares with the thread that runs its enqueue.

    If the coroutine is cancelled, a lock ensures that the thread either has already recorded the jobs that it
    sends to the database, or will never send them.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cancelled = False
        self._sent: PreparedFactory = list

    def before_send(self, prepared: PreparedFactory) -> None:
        with self._lock:
            if self._cancelled:
                raise CancelledError
            self._sent = prepared

    def cancel(self, error: Any) -> None:
        """Stop the thread from sending, and attach the enqueues that it already sent to the error."""
        with self._lock:
            self._cancelled = True
        error.prepared = self._sent()
        error.code = "cancelled_after_send" if error.prepared else "cancelled_before_send"
        error.disposition = Disposition.UNKNOWN if error.prepared else Disposition.KNOWN_NOT_APPLIED


_async_call: ContextVar[_CancellableEnqueue | None] = ContextVar("backwave_async_call", default=None)


async def enqueue_in_thread[**P, R](function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Run an enqueue function in a thread, and return its result.

    If the coroutine is cancelled, the CancelledError gets an attribute ``prepared``, which lists the enqueues
    that were already sent to the database.
    """
    call = _CancellableEnqueue()

    def enqueue() -> R:
        token = _async_call.set(call)
        try:
            return function(*args, **kwargs)
        finally:
            _async_call.reset(token)

    try:
        return await sync_to_async(enqueue)()
    except CancelledError as error:
        call.cancel(error)
        raise


class _Atomic(atomic_tracking_enqueues):
    """The block that ``atomic`` returns."""

    @property
    def using(self) -> str:
        """The given alias, or else the jobs' database, which is looked up on each use."""
        return self._alias or jobs_database()

    @using.setter
    def using(self, alias: str | None) -> None:
        self._alias = alias


@overload
def atomic[F: Callable[..., Any]](using: F) -> F: ...
@overload
def atomic(using: str | None = None, savepoint: bool = True, durable: bool = False) -> _Atomic: ...
def atomic(using: Any = None, savepoint: bool = True, durable: bool = False) -> Any:
    """Open a transaction on the jobs' database, like Django's ``atomic``, that reports a lost commit.

    It is a context manager and a decorator. When its COMMIT has succeeded, the receipts of its enqueues say
    so. If the connection is lost during the COMMIT, it raises EnqueueOutcomeUnknown, whose ``prepared`` lists
    those enqueues. Any other error of the COMMIT has the ``disposition`` "known_not_applied". Inside another
    block it is a savepoint, and the outermost block decides: if that is Django's own, nothing is reported.

    Args:
        using: The database alias. Default: the jobs' database.
        savepoint: Whether to make a savepoint inside another block, as in Django.
        durable: Whether to refuse to run inside another block, as in Django.

    Example:
        >>> with atomic():
        ...     result = send_receipt.enqueue(7)
        ...     print(result.receipt.confirmed)
        in_transaction
        >>> result.receipt.confirmed in ("committed", "committed_durable")
        True
    """
    if callable(using):
        return _Atomic(None, savepoint, durable)(using)
    return _Atomic(using, savepoint, durable)
