"""Asks RabbitMQ about broker queues, for the doctor and at a consumer's startup."""

from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any, NamedTuple

from pika.exceptions import ChannelClosedByBroker

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.rabbit.connection import CONNECT_TIMEOUT_SECONDS, NOT_FOUND, Connection
from django_backwave.exceptions import BrokerUnavailable

#: The arguments for declaring a queue. The delivery limit is raised because RabbitMQ 4 drops a message after
#: 20 deliveries by default, and each crash of a consumer causes a redelivery.
QUEUE_ARGUMENTS = {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}

#: The error text and the advice that are shown if a handler's queue turns out to be a RabbitMQ stream.
STREAM_PROBLEM = (
    "a stream gives a consumer only what comes while it runs, so messages are lost at each deploy or crash"
)
STREAM_REMEDY = "Bind a quorum queue to the same exchange, and consume that"


class QueueDepth(NamedTuple):
    """The number of messages that wait in a broker queue, and the number of its consumers."""

    messages: int
    consumers: int
    is_stream: bool = False


def inspect_queues(
    broker: Broker, queues: Iterable[str], *, declare: bool = False
) -> dict[str, QueueDepth | None]:
    """Return each broker queue's depth, or None if it is missing. Raises BrokerUnavailable."""
    inspector = _QueueInspector(broker, queues, declare=declare)
    inspector.start()
    try:
        return inspector.answer.result(3 * CONNECT_TIMEOUT_SECONDS)
    except TimeoutError:
        raise BrokerUnavailable(
            f"{broker}: no answer within {3 * CONNECT_TIMEOUT_SECONDS:g} seconds"
        ) from None
    finally:
        inspector.stop()


class _QueueInspector(Connection):
    """Asks RabbitMQ for each queue's depth. Each gets a new channel, because a missing queue closes it."""

    def __init__(self, broker: Broker, queues: Iterable[str], *, declare: bool) -> None:
        super().__init__(broker, "survey")
        self._left, self._declare = iter(queues), declare
        self._found: dict[str, QueueDepth | None] = {}
        self.answer: Future[dict[str, QueueDepth | None]] = Future()

    def _on_open(self) -> None:
        self._inspect_next_queue()

    def _inspect_next_queue(self) -> None:
        if (queue := next(self._left, None)) is None:
            self.answer.set_result(self._found)
        else:
            self._inspect_queue(queue, passive=True)

    def _inspect_queue(self, queue: str, *, passive: bool) -> None:
        def on_open(channel: Any) -> None:
            channel.queue_declare(
                queue, passive, durable=True, arguments=QUEUE_ARGUMENTS, callback=on_declared
            )

        def on_declared(frame: Any) -> None:
            depth = self._found[queue] = QueueDepth(frame.method.message_count, frame.method.consumer_count)
            if passive:
                self._detect_stream(queue, depth)
            else:
                self._inspect_next_queue()

        def on_close(_: object, reason: Exception) -> None:
            if not isinstance(reason, ChannelClosedByBroker):
                return
            if reason.reply_code != NOT_FOUND:
                self._abort_connection(reason)
            elif passive and self._declare:
                self._inspect_queue(queue, passive=False)
            else:
                self._found[queue] = None
                self._inspect_next_queue()

        self._pika.channel(on_open_callback=on_open).add_on_close_callback(on_close)

    def _detect_stream(self, queue: str, depth: QueueDepth) -> None:
        """Find out whether a queue is a stream, by trying to consume from it with ``x-stream-offset``.

        AMQP doesn't report a queue's type, but only a stream accepts that argument. For any other queue,
        RabbitMQ logs a harmless error.
        """

        def consume(_: object) -> None:
            channel.basic_consume(
                queue, lambda *_: None, arguments={"x-stream-offset": "next"}, callback=on_accepted
            )

        def on_accepted(_: object) -> None:
            self._found[queue] = depth._replace(is_stream=True)
            self._inspect_next_queue()

        def on_close(_: object, reason: Exception) -> None:
            if isinstance(reason, ChannelClosedByBroker) and self._found[queue] is depth:
                self._inspect_next_queue()

        channel: Any = self._pika.channel(
            on_open_callback=lambda _: channel.basic_qos(0, 1, callback=consume)
        )
        channel.add_on_close_callback(on_close)

    def _on_connection_lost(self, error: BrokerUnavailable) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
