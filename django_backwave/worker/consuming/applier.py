"""Applies the messages of one broker queue, and acks each after its effect or its job is committed (G17).

A batch is one transaction. If that fails, it is tried with a savepoint for each message, and then with a
transaction for each. A message that fails by itself is handed over to a job.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple, Protocol
from uuid import UUID

from django_backwave.amqp.incoming import Message
from django_backwave.amqp.links import logger
from django_backwave.amqp.receivers import Receiver
from django_backwave.store import inbox
from django_backwave.store.atomic import DatabaseBusy
from django_backwave.store.database.errors import is_outage, one_line
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.transactions import isolate_callbacks
from django_backwave.worker import clock
from django_backwave.worker.database.connections import Hygiene, drop_connection
from django_backwave.worker.running.shards import writing_only_to
from django_backwave.worker.running.threads import base_context

#: The seconds that the handlers of one batch should take together. Their locks are held for so long.
BATCH_SECONDS = 0.05

#: The first and the longest pause while the database is away, in seconds.
FIRST_PAUSE, LONGEST_PAUSE = 0.25, 5.0

#: After this many lost connections or deadlocks in one step, the message is to blame.
MOST_SETBACKS = 3


class Delivered(Protocol):
    """A message from the broker."""

    @property
    def message(self) -> Message:
        """The message."""

    @property
    def redelivered(self) -> bool:
        """Whether a consumer has had it before."""


class _Known[Delivery](NamedTuple):
    """A delivery with an id, and the id of the row that remembers it."""

    delivery: Delivery
    message: Message
    id: str
    row: UUID


class Applier[Delivery: Delivered]:
    """``size`` is the number of messages that the next batch should have. ``pause`` sleeps for seconds."""

    def __init__(self, receiver: Receiver, *, most: int, pause: Callable[[float], object]) -> None:
        self._receiver, self._using = receiver, receiver.database
        self._most, self._pause = most, pause
        self._hygiene, self._context = Hygiene(), base_context()
        self._calls, self._seconds = 0, 0.0
        self.size = 1

    def apply(
        self,
        batch: Sequence[Delivery],
        *,
        ack: Callable[[Sequence[Delivery]], None],
        leave: Callable[[str], None],
    ) -> None:
        """Ack each message, or tell ``leave`` that it stays unacked. It waits while the database is away."""
        self._ack, self._leave = ack, leave
        identified = [known for delivery in batch if (known := self._identified(delivery))]
        for redelivered, run in groupby(identified, key=lambda known: known.delivery.redelivered):
            if redelivered:
                self._apply_again(list(run))
            else:
                self._apply(list(run))
        if self._calls:
            fitting = int(BATCH_SECONDS * self._calls / max(self._seconds, 1e-6))
            self.size = max(1, min(fitting, 2 * self.size, self._most))
            self._calls, self._seconds = 0, 0.0

    def _identified(self, delivery: Delivery) -> _Known[Delivery] | None:
        try:
            id = self._receiver.id_of(delivery.message)
        except Exception as error:
            self._hand_over([delivery], None, error)
            return None
        return _Known(delivery, delivery.message, id, self._receiver.received_id(id))

    def _apply_again(self, run: Sequence[_Known[Delivery]]) -> None:
        """Try each alone, after noting the try. One that comes back with that note may have killed us."""
        copies = self._insist(partial(inbox.known, [each.row for each in run], using=self._using))
        self._ack([each.delivery for each in run if each.row in copies])
        again: dict[UUID, list[_Known[Delivery]]] = {}
        for each in run:
            if each.row not in copies:
                again.setdefault(each.row, []).append(each)
        for row, same in again.items():
            if self._insist(partial(inbox.note_try, row, using=self._using)):
                self._apply(same)
            else:
                cause = "a consumer ended while it tried this message"
                self._hand_over([each.delivery for each in same], same[0].id, cause)

    def _apply(self, run: Sequence[_Known[Delivery]]) -> None:
        is_one = all(each.row == run[0].row for each in run)
        for way in (self._together,) if is_one else (self._together, self._apart):
            try:
                failed = self._insist(partial(way, run))
            except BaseException as error:  # as in a job, a handler's SystemExit is a failure
                if not is_one:
                    continue
                failed = {run[0].row: error}
            passing("receive: committed")
            self._ack([each.delivery for each in run if each.row not in failed])
            for row, cause in failed.items():
                copies = [each for each in run if each.row == row]
                self._hand_over([each.delivery for each in copies], copies[0].id, cause)
            return
        for each in run:
            self._apply([each])

    def _together(self, run: Sequence[_Known[Delivery]]) -> dict[UUID, BaseException]:
        with inbox.receiving([each.row for each in run], using=self._using) as new:
            for each in _first_copies(run, new):
                self._handle(each)
            isolate_callbacks(self._using, self._callback_failed)
        return {}

    def _apart(self, run: Sequence[_Known[Delivery]]) -> dict[UUID, BaseException]:
        failed = {}
        with inbox.receiving([each.row for each in run], using=self._using) as new:
            for each in _first_copies(run, new):
                error = inbox.apply_apart(each.row, new, partial(self._handle, each), using=self._using)
                if error is not None:
                    failed[each.row] = error
            isolate_callbacks(self._using, self._callback_failed)
        return failed

    def _handle(self, known: _Known[Delivery]) -> None:
        began = clock.monotonic()
        try:
            with writing_only_to(self._using):
                # A copy, so that its language and time zone don't reach the next message.
                self._context.copy().run(self._receiver.handle, known.message, known.id)
        finally:
            self._calls += 1
            self._seconds += clock.monotonic() - began

    def _callback_failed(self, error: BaseException) -> None:
        logger.error("action=after_commit_failed queue=%s", self._receiver.queue, exc_info=error)

    def _hand_over(self, copies: Sequence[Delivery], id: str | None, cause: BaseException | str) -> None:
        message, queue = copies[0].message, self._receiver.queue
        try:
            job = self._receiver.job_of(message, id)
            self._insist(partial(inbox.hand_over, job, using=self._using))
        except Exception as error:
            for _ in copies:
                self._leave(f"{id or message.id or 'no id'} ({type(error).__name__}: {one_line(error):.200})")
            return
        passing("hand over: committed")
        self._ack(copies)
        why = cause if isinstance(cause, str) else f"{type(cause).__name__}: {one_line(cause):.200}"
        logger.warning("action=handed_over queue=%s message=%s job=%s: %s", queue, id, job.id, why)

    def _insist[T](self, step: Callable[[], T]) -> T:
        """Repeat a step until the database takes it. The rows decide about a commit without an answer."""
        setbacks, pause = 0, FIRST_PAUSE
        while True:
            self._hygiene.before()
            try:
                return step()
            except Exception as error:
                setbacks += not isinstance(error, DatabaseBusy)
                if not (isinstance(error, DatabaseBusy) or is_outage(error)) or setbacks >= MOST_SETBACKS:
                    raise
                line = "action=consumer_waits database=%s error=%s: %s"
                logger.warning(line, self._using, type(error).__name__, one_line(error))
                drop_connection(self._using)
            finally:
                self._hygiene.after()
            self._pause(pause)
            pause = min(2 * pause, LONGEST_PAUSE)


def _first_copies[Delivery](run: Sequence[_Known[Delivery]], new: set[UUID]) -> list[_Known[Delivery]]:
    first: dict[UUID, _Known[Delivery]] = {}
    for each in run:
        if each.row in new:
            first.setdefault(each.row, each)
    return list(first.values())
