"""Asks RabbitMQ about broker queues, for the doctor and at a consumer's startup."""

import re
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any, NamedTuple

from pika.exceptions import ChannelClosedByBroker

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.rabbit.connection import CONNECT_WITHIN, NOT_FOUND, Connection
from django_backwave.exceptions import BrokerUnavailable

#: The limit is raised because RabbitMQ 4 drops a message after 20 deliveries, and each killed consumer uses
#: one up.
DECLARED_WITH = {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}

#: What is wrong with a broker queue that is a stream, and what to do.
STREAM_LOSES = (
    "a stream gives a consumer only what comes while it runs, so messages are lost at each deploy or crash"
)
STREAM_REMEDY = "Bind a quorum queue to the same exchange, and consume that"

#: Older versions may accept ``x-stream-offset`` for any broker queue.
_TELLS_STREAMS = (3, 10)


class Depth(NamedTuple):
    """The number of messages that wait in a broker queue, and the number of its consumers."""

    messages: int
    consumers: int
    is_stream: bool = False


def survey(broker: Broker, queues: Iterable[str], *, declare: bool = False) -> dict[str, Depth | None]:
    """Return each broker queue's depth, or None if it is missing. Raises BrokerUnavailable."""
    inspector = _Survey(broker, queues, declare=declare)
    inspector.start()
    try:
        return inspector.answer.result(3 * CONNECT_WITHIN)
    except TimeoutError:
        raise BrokerUnavailable(f"{broker}: no answer within {3 * CONNECT_WITHIN:g} seconds") from None
    finally:
        inspector.stop()


class _Survey(Connection):
    """Inspects broker queues one by one. Each gets a new channel, because a missing queue closes it."""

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
        def on_open(channel: Any) -> None:
            channel.queue_declare(queue, passive, durable=True, arguments=DECLARED_WITH, callback=on_declared)

        def on_declared(frame: Any) -> None:
            depth = self._found[queue] = Depth(frame.method.message_count, frame.method.consumer_count)
            version = re.findall(r"\d+", str(self._pika.server_properties.get("version")))[:2]
            if passive and tuple(map(int, version)) >= _TELLS_STREAMS:
                self._ask_if_stream(queue, depth)
            else:
                self._next()

        def on_close(_: object, reason: Exception) -> None:
            if not isinstance(reason, ChannelClosedByBroker):
                return
            if reason.reply_code != NOT_FOUND:
                self._drop(reason)
            elif passive and self._declare:
                self._ask(queue, passive=False)
            else:
                self._found[queue] = None
                self._next()

        self._pika.channel(on_open_callback=on_open).add_on_close_callback(on_close)

    def _ask_if_stream(self, queue: str, depth: Depth) -> None:
        """AMQP doesn't report a broker queue's type, but only a stream accepts a consumer with an offset.

        For any other type, RabbitMQ logs a harmless error about ``x-stream-offset``.
        """

        def consume(_: object) -> None:
            channel.basic_consume(
                queue, lambda *_: None, arguments={"x-stream-offset": "next"}, callback=on_accepted
            )

        def on_accepted(_: object) -> None:
            self._found[queue] = depth._replace(is_stream=True)
            self._next()

        def on_close(_: object, reason: Exception) -> None:
            if isinstance(reason, ChannelClosedByBroker) and self._found[queue] is depth:
                self._next()

        channel: Any = self._pika.channel(
            on_open_callback=lambda _: channel.basic_qos(0, 1, callback=consume)
        )
        channel.add_on_close_callback(on_close)

    def _lost(self, error: BrokerUnavailable) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
