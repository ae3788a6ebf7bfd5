"""Applies the messages of one broker queue, and acks each after its effect or its job is committed (G17).

A batch runs in one transaction. If that fails, the batch is retried with a savepoint per message, and then
with a transaction per message. A message that fails on its own is *handed over*: it becomes a job.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import groupby
from typing import NamedTuple, Protocol
from uuid import UUID

from django_backwave.amqp import duplicates
from django_backwave.amqp.consuming.handler_call import call_handler
from django_backwave.amqp.current_link import logger
from django_backwave.amqp.incoming import Message
from django_backwave.amqp.receivers import Receiver
from django_backwave.amqp.store import inbox
from django_backwave.client import hooks
from django_backwave.core import retry_after
from django_backwave.exceptions import GiveUp, Retry, SlowDown, Snooze, TimedOut
from django_backwave.store.database.errors import (
    is_lock_timeout,
    is_outage,
    is_statement_timeout,
    one_line_message,
)
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.transactions import isolate_callbacks
from django_backwave.store.settle.atomic import DatabaseBusy, unwrap_busy_error
from django_backwave.worker import clock, startup_context
from django_backwave.worker.database.reconnect import drop_if_unusable_after
from django_backwave.worker.running import stray_loops
from django_backwave.worker.running.cleanup import ThreadCleanup
from django_backwave.worker.running.errors import describe_error, unwrap_group
from django_backwave.worker.running.threads import base_context

#: The target duration of one batch's handlers in total. Their locks are held for that long.
BATCH_SECONDS = 0.05

#: The first and the longest pause between retries while the database is unavailable.
FIRST_PAUSE_SECONDS = 0.25
MAX_PAUSE_SECONDS = 5.0

#: After this many lost connections or deadlocks in one operation, the message is assumed to be the cause.
MAX_DATABASE_ERRORS = 3

#: A longer wait for the database is logged. Keepalives end a vanished consumer's session sooner than this.
LOG_BLOCKED_AFTER_SECONDS = 60.0


class Delivered(Protocol):
    """A message from the broker."""

    @property
    def message(self) -> Message:
        """The message."""

    @property
    def redelivered(self) -> bool:
        """Whether the broker has delivered the message before."""


class _IdentifiedDelivery[Delivery](NamedTuple):
    """A delivery with its message id, the id of its ``Received`` row, and the digest of its content."""

    delivery: Delivery
    message: Message
    id: str
    row: UUID
    digest: int


#: For each message whose handler was called: the delivery, and the handler's error, if any.
type _HandlerResults[Delivery] = list[tuple[_IdentifiedDelivery[Delivery], BaseException | None]]


class MessageApplier[Delivery: Delivered]:
    """Applies one receiver's messages, batch by batch.

    ``size`` is the number of messages that the next batch should have. ``pause`` is the sleep function.
    """

    def __init__(self, receiver: Receiver, *, most: int, pause: Callable[[float], object]) -> None:
        self._receiver, self._using = receiver, receiver.database
        self._max_batch_size, self._pause = most, pause
        self._clean_up, self._context = ThreadCleanup(), base_context()
        self._around = hooks.around_hooks()
        self._calls, self._seconds = 0, 0.0
        self._deliberate_errors: dict[UUID, BaseException] = {}  # each Snooze, Retry or GiveUp of this batch
        self._running: tuple[_IdentifiedDelivery[Delivery], float] | None = None
        self._waiting_since: float | None = None  # set while a message waits for the database
        self._logged_wait: float | None = None  # the ``_waiting_since`` that was last logged
        self.size = 1

    def apply(
        self,
        batch: Sequence[Delivery],
        *,
        ack: Callable[[Sequence[Delivery]], None],
        leave: Callable[[str], None],
    ) -> None:
        """Apply a batch. Ack each message, or report it to ``leave`` as unacked. Blocks during an outage."""
        self._ack, self._leave, self._deliberate_errors = ack, leave, {}
        identified = [known for delivery in batch if (known := self._identify(delivery))]
        for redelivered, run in groupby(identified, key=lambda known: known.delivery.redelivered):
            if redelivered:
                self._apply_redelivered(list(run))
            else:
                self._apply_with_fallbacks(list(run))
        if self._calls:
            fitting = int(BATCH_SECONDS * self._calls / max(self._seconds, 1e-6))
            self.size = max(1, min(fitting, 2 * self.size, self._max_batch_size))
            self._calls, self._seconds = 0, 0.0

    def busy_for(self) -> float | None:
        """Return the seconds for which the handler has been running, or waiting to be called.

        Other threads call this.
        """
        running = self._running
        since = running[1] if running else self._waiting_since
        return None if since is None else clock.monotonic() - since

    def log_if_blocked(self) -> None:
        """Log once that a message has waited long for the database. Another thread calls this."""
        since = self._waiting_since
        if (
            since is None
            or since == self._logged_wait
            or clock.monotonic() - since < LOG_BLOCKED_AFTER_SECONDS
        ):
            return
        self._logged_wait = since
        logger.warning(
            "action=consumer_blocked queue=%s database=%s seconds=%.0f: a message waits for the database, "
            "probably because another consumer has it in an open transaction. If that consumer has frozen or "
            "vanished, end its database session",
            self._receiver.queue,
            self._using,
            clock.monotonic() - since,
        )

    def hand_over_for_overdue(self, grace: float) -> Callable[[], object] | None:
        """If the handler still runs ``grace`` seconds after its timeout, return a hand-over function.

        That function turns the message into a job. Other threads call both this method and the function. If
        the handler does return and commit after all, the job finds that its message is a duplicate.
        """
        running, timeout = self._running, self._receiver.task.timeout
        if running is None or timeout is None or clock.monotonic() - running[1] < timeout + grace:
            return None
        known = running[0]
        line = "action=message_overdue queue=%s message=%s timeout=%s: its handler has not returned"
        logger.error(line, self._receiver.queue, known.id, timeout)
        return partial(
            self._store_as_job, known.message, known.id, TimedOut(f"after {timeout:g} s"), lambda step: step()
        )

    def _identify(self, delivery: Delivery) -> _IdentifiedDelivery[Delivery] | None:
        try:
            id = self._receiver.id_of(delivery.message)
        except Exception as error:
            self._hand_over_to_job(delivery, None, error)
            return None
        return _IdentifiedDelivery(
            delivery, delivery.message, id, self._receiver.received_id(id), delivery.message.digest()
        )

    def _apply_redelivered(self, run: Sequence[_IdentifiedDelivery[Delivery]]) -> None:
        """Apply redelivered messages one by one, and record each try first.

        A message that already has such a record may have killed a consumer, so it is handed over to a job.
        """
        known = self._retry_during_outage(
            partial(inbox.already_received, [each.row for each in run], using=self._using)
        )
        self._skip_duplicates([each for each in run if each.row in known])
        again: dict[UUID, list[_IdentifiedDelivery[Delivery]]] = {}
        for each in run:
            if each.row not in known:
                again.setdefault(each.row, []).append(each)
        for row, same in again.items():
            if self._retry_during_outage(partial(inbox.record_first_try, row, using=self._using)):
                self._apply_with_fallbacks(same)
            else:
                self._hand_over_failed(same, "a consumer ended while it tried this message")

    def _apply_with_fallbacks(self, run: Sequence[_IdentifiedDelivery[Delivery]]) -> None:
        is_one = all(each.row == run[0].row for each in run)
        strategies = (
            (self._apply_in_one_transaction,)
            if is_one
            else (self._apply_in_one_transaction, self._apply_with_savepoints)
        )
        for strategy in strategies:
            try:
                called = self._retry_during_outage(partial(strategy, run))
            except BaseException as error:  # even SystemExit: the message's job decides what that means
                if not is_one:
                    line = "action=batch_retried queue=%s messages=%s error=%s: %.200s"
                    logger.info(
                        line, self._receiver.queue, len(run), type(error).__name__, one_line_message(error)
                    )
                    continue
                called = [(run[0], error)]
            failpoint("receive: committed")
            self._ack_or_hand_over(run, called)
            return
        for each in run:
            self._apply_with_fallbacks([each])

    def _ack_or_hand_over(
        self, run: Sequence[_IdentifiedDelivery[Delivery]], called: _HandlerResults[Delivery]
    ) -> None:
        self._ack([each.delivery for each, error in called if error is None])
        failed = {each.row: error for each, error in called if error is not None}
        firsts = {id(each) for each, _ in called}
        self._skip_duplicates([each for each in run if id(each) not in firsts and each.row not in failed])
        for row, error in failed.items():
            self._hand_over_failed([each for each in run if each.row == row], error)

    def _apply_in_one_transaction(
        self, run: Sequence[_IdentifiedDelivery[Delivery]]
    ) -> _HandlerResults[Delivery]:
        firsts = _first_per_id(run)
        with inbox.receiving_transaction(
            {each.row: each.digest for each in firsts}, using=self._using
        ) as new:
            for each in (each for each in firsts if each.row in new):
                self._call_handler(each)
            isolate_callbacks(self._using, self._log_on_commit_error)
        return [(each, None) for each in firsts if each.row in new]

    def _apply_with_savepoints(
        self, run: Sequence[_IdentifiedDelivery[Delivery]]
    ) -> _HandlerResults[Delivery]:
        firsts = _first_per_id(run)
        with inbox.receiving_transaction(
            {each.row: each.digest for each in firsts}, using=self._using
        ) as new:
            called = [
                (
                    each,
                    inbox.apply_in_savepoint(
                        each.row, new, partial(self._call_handler, each), using=self._using
                    ),
                )
                for each in firsts
                if each.row in new
            ]
            isolate_callbacks(self._using, self._log_on_commit_error)
        return called

    def _call_handler(self, known: _IdentifiedDelivery[Delivery]) -> None:
        if known.row in self._deliberate_errors:
            raise self._deliberate_errors[known.row]
        began = clock.monotonic()
        self._running, self._waiting_since = (known, began), None
        try:
            context = startup_context.current.copy_for_job(self._context)
            context.run(call_handler, self._receiver, known.message, known.id, self._around)
        except BaseException as error:
            if isinstance(unwrap_group(error), Snooze | Retry | GiveUp):
                self._deliberate_errors[known.row] = error
            raise
        finally:
            self._running = None
            self._calls += 1
            self._seconds += clock.monotonic() - began

    def _log_on_commit_error(self, error: BaseException) -> None:
        logger.error("action=after_commit_failed queue=%s", self._receiver.queue, exc_info=error)

    def _skip_duplicates(self, left_out: Sequence[_IdentifiedDelivery[Delivery]]) -> None:
        if not left_out:
            return
        queue = self._receiver.queue
        found = [duplicates.Duplicate(each.id, each.row, each.digest) for each in left_out]
        try:
            self._retry_during_outage(partial(duplicates.record, queue, found, using=self._using))
        except Exception as error:
            line = "action=copies_uncounted queue=%s messages=%s error=%s: %s"
            logger.warning(
                line,
                queue,
                ",".join(each.id for each in found),
                type(error).__name__,
                one_line_message(error),
            )
        self._ack([each.delivery for each in left_out])

    def _hand_over_failed(
        self, same: Sequence[_IdentifiedDelivery[Delivery]], cause: BaseException | str
    ) -> None:
        """Hand over the first delivery of a failed message. The others in ``same`` are its duplicates."""
        first = same[0]
        is_new = self._hand_over_to_job(first.delivery, first.id, cause)
        if is_new is None:
            for each in same[1:]:
                self._leave(f"{each.id} (a copy of that)")
        else:
            self._skip_duplicates(same[1:] if is_new else same)

    def _hand_over_to_job(
        self, delivery: Delivery, id: str | None, cause: BaseException | str
    ) -> bool | None:
        """Turn a message into a job, and ack it if that job is new.

        Return True if the job is new, False if the id already had a job, and None if it can't be stored.
        """
        try:
            is_new = self._store_as_job(delivery.message, id, cause, self._retry_during_outage)
        except Exception as error:
            self._leave(
                f"{id or delivery.message.id or 'no id'} "
                f"({type(error).__name__}: {one_line_message(error):.200})"
            )
            return None
        failpoint("hand over: committed")
        if is_new:
            self._ack([delivery])
        return is_new

    def _store_as_job(
        self,
        message: Message,
        id: str | None,
        cause: BaseException | str,
        run: Callable[[Callable[[], bool]], bool],
    ) -> bool:
        reason = cause if isinstance(cause, str) else unwrap_group(cause)
        gave_up = describe_error(reason) if id is not None and isinstance(reason, GiveUp) else None
        job = self._receiver.build_job(message, id, gave_up)
        is_new = run(partial(inbox.hand_over_to_job, job, delay=_requested_delay(reason), using=self._using))
        if is_new:
            why = (
                reason
                if isinstance(reason, str)
                else f"{type(reason).__name__}: {one_line_message(reason):.200}"
            )
            line = "action=handed_over queue=%s message=%s job=%s: %s"
            logger.warning(line, self._receiver.queue, id, job.id, why)
        return is_new

    def _retry_during_outage[T](self, step: Callable[[], T]) -> T:
        """Run a database operation, and retry it while the database is busy or unavailable.

        If the reply to a commit was lost, the retry sees from the rows whether that commit took effect.
        """
        try:
            return self._retry_loop(step)
        finally:
            self._waiting_since = None

    def _retry_loop[T](self, step: Callable[[], T]) -> T:
        setbacks, pause = 0, FIRST_PAUSE_SECONDS
        while True:
            if self._waiting_since is None:
                self._waiting_since = clock.monotonic()
            with self._clean_up:
                try:
                    # An on_commit function may leave a loop running.
                    with stray_loops.restoring_running_loop(self._receiver.task.job_name):
                        return step()
                except Exception as error:
                    setbacks += not isinstance(error, DatabaseBusy)
                    if (
                        not (isinstance(error, DatabaseBusy) or is_outage(error))
                        or setbacks >= MAX_DATABASE_ERRORS
                    ):
                        raise
                    line = "action=consumer_waits database=%s error=%s: %s"
                    logger.warning(line, self._using, type(error).__name__, one_line_message(error))
                    cause = unwrap_busy_error(error)
                    if not (is_lock_timeout(cause) or is_statement_timeout(cause)):
                        self._waiting_since = None  # this is an outage, not a wait for another session
                    drop_if_unusable_after(cause, self._using)
            self._pause(pause)
            pause = min(2 * pause, MAX_PAUSE_SECONDS)


def _first_per_id[Delivery](
    run: Sequence[_IdentifiedDelivery[Delivery]],
) -> list[_IdentifiedDelivery[Delivery]]:
    """Return the first delivery of each id."""
    first: dict[UUID, _IdentifiedDelivery[Delivery]] = {}
    for each in run:
        first.setdefault(each.row, each)
    return list(first.values())


def _requested_delay(error: object) -> float | None:
    """Return the delay in seconds that a handler has requested with its exception, if any."""
    if isinstance(error, SlowDown) and error.until is not None:
        return retry_after.clamp_wait((error.until - datetime.now(UTC)).total_seconds())
    return error.seconds if isinstance(error, Snooze | Retry) else None
