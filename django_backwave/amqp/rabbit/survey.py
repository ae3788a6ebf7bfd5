"""Asks RabbitMQ about broker queues, for the doctor and for a consumer's start."""

from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any, NamedTuple

from pika.exceptions import ChannelClosedByBroker

from django_backwave.amqp.broker import Broker
from django_backwave.amqp.rabbit.connection import CONNECT_WITHIN, Connection
from django_backwave.exceptions import BrokerUnavailable

#: RabbitMQ 4 drops a message after 20 deliveries by default, and each killed consumer costs one.
DECLARED_WITH = {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}

_NOT_FOUND = 404


class Depth(NamedTuple):
    """The messages that wait in a broker queue, and its consumers."""

    messages: int
    consumers: int


def survey(broker: Broker, queues: Iterable[str], *, declare: bool = False) -> dict[str, Depth | None]:
    """Return each broker queue's depth, or None if it is missing. Raises BrokerUnavailable."""
    asking = _Survey(broker, queues, declare=declare)
    asking.start()
    try:
        return asking.answer.result(3 * CONNECT_WITHIN)
    except TimeoutError:
        raise BrokerUnavailable(f"{broker}: no answer within {3 * CONNECT_WITHIN:g} seconds") from None
    finally:
        asking.stop()


class _Survey(Connection):
    """Asks about one broker queue after another. Each needs a channel: a missing one closes it."""

    def __init__(self, broker: Broker, queues: Iterable[str], *, declare: bool) -> None:
        super().__init__(broker, "survey")
        self._left, self._declare = iter(queues), declare
        self._found: dict[str, Depth | None] = {}
        self.answer: Future[dict[str, Depth | None]] = Future()

    def _opened(self) -> None:
        self._next()

    def _next(self) -> None:
        if (queue := next(self._left, None)) is None:
            self.answer.set_result(self._found)
        else:
            self._ask(queue, passive=True)

    def _ask(self, queue: str, *, passive: bool) -> None:
        def ask(channel: Any) -> None:
            channel.queue_declare(queue, passive, durable=True, arguments=DECLARED_WITH, callback=told)

        def told(frame: Any) -> None:
            self._found[queue] = Depth(frame.method.message_count, frame.method.consumer_count)
            self._next()

        def closed(_: object, reason: Exception) -> None:
            if not isinstance(reason, ChannelClosedByBroker):
                return
            if reason.reply_code != _NOT_FOUND:
                self._drop(reason)
            elif passive and self._declare:
                self._ask(queue, passive=False)
            else:
                self._found[queue] = None
                self._next()

        self._pika.channel(on_open_callback=ask).add_on_close_callback(closed)

    def _lost(self, error: BrokerUnavailable) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
