"""The link to RabbitMQ: any thread sends messages, and waits for their confirms (G16).

Each exchange has its own channel, because RabbitMQ closes a channel over one wrong exchange name.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any

import pika
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker

from django_backwave.amqp.broker import Broker
from django_backwave.amqp.links import Answers, Link, logger
from django_backwave.amqp.rabbit.connection import Connection, words_of
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable, MessageRefused, MessageReturned
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import passing

#: Seconds without any confirm after which RabbitMQ counts as away. Handlers hold their slots meanwhile.
SILENCE = 10.0

#: From this many channels on, idle ones are closed.
MANY_CHANNELS = 100

#: The codes with which RabbitMQ closes a connection over what was sent.
_BLAMES = range(501, 506)


class _Sending:
    """The messages of one call, and their answers so far."""

    def __init__(self, messages: Sequence[Outbound]) -> None:
        self.messages, self.answers = messages, dict[int, Exception | None]()
        self.done = threading.Event()
        self.silence: Exception = BrokerUnavailable("no confirm came in time")

    def answer(self, number: int, error: Exception | None) -> None:
        self.answers[number] = error
        if len(self.answers) == len(self.messages):
            self.done.set()


class _Channel:
    """The channel of one exchange. Only the connection's thread uses it."""

    def __init__(self, connection: Any, heard: Callable[[], None]) -> None:
        self._heard = heard
        self._unwritten: list[tuple[_Sending, int]] | None = []  # None once confirms are on
        self._unconfirmed: dict[int, tuple[_Sending, int]] = {}
        self._returned: Counter[str] = Counter()  # several copies of an id may be in flight
        self._tag = 0
        self.pika = connection.channel(on_open_callback=self._opened)
        self.pika.add_on_close_callback(self._closed)

    @property
    def is_busy(self) -> bool:
        return bool(self._unwritten or self._unconfirmed)

    def write(self, sending: _Sending, number: int) -> None:
        if self._unwritten is not None:
            self._unwritten.append((sending, number))
            return
        message = sending.messages[number]
        try:
            properties = pika.BasicProperties(
                message_id=message.id,
                delivery_mode=2,
                content_type=message.content_type,
                type=message.type or None,
                headers=message.headers,  # type: ignore[arg-type] # it only reads them
            )
            body = message.body.encode()
            self.pika.basic_publish(message.exchange, message.routing_key, body, properties, mandatory=True)
        except Exception as error:  # pika has written nothing of it
            sending.answer(number, MessageRefused(f"AMQP can't hold it: {error!r}"))
            return
        self._tag += 1
        self._unconfirmed[self._tag] = sending, number
        passing("publish: written")

    def _opened(self, channel: Any) -> None:
        channel.add_on_return_callback(self._came_back)
        channel.confirm_delivery(self._confirmed, self._ready)

    def _ready(self, _: object) -> None:
        unwritten, self._unwritten = self._unwritten or [], None
        for each in unwritten:
            self.write(*each)

    def _came_back(self, _: object, __: object, properties: Any, ___: object) -> None:
        self._returned[properties.message_id] += 1  # its confirm follows

    def _confirmed(self, frame: Any) -> None:
        self._heard()
        last = frame.method.delivery_tag
        tags = (
            list(takewhile(lambda tag: tag <= last, self._unconfirmed)) if frame.method.multiple else [last]
        )
        for tag in filter(self._unconfirmed.__contains__, tags):
            sending, number = self._unconfirmed.pop(tag)
            sending.answer(number, self._error(sending.messages[number], frame.method))

    def _error(self, message: Outbound, method: Any) -> Exception | None:
        if message.id in self._returned:
            self._returned[message.id] -= 1
            if not self._returned[message.id]:
                del self._returned[message.id]
            return MessageReturned(
                f"No broker queue is bound to the exchange {message.exchange!r} for the routing key "
                f"{message.routing_key!r}."
            )
        if isinstance(method, pika.spec.Basic.Nack):
            return BrokerUnavailable("RabbitMQ did not take it; a broker queue may be full")
        return None

    def _closed(self, _: object, reason: Exception) -> None:
        is_blamed = isinstance(reason, ChannelClosedByBroker) or (
            isinstance(reason, ConnectionClosedByBroker) and reason.reply_code in _BLAMES
        )
        kind = MessageRefused if is_blamed else BrokerUnavailable
        for sending, number in (*(self._unwritten or ()), *self._unconfirmed.values()):
            sending.answer(number, kind(words_of(reason)))
        self._unwritten, self._unconfirmed = None, {}


class RabbitLink(Link, Connection):
    """One connection for all of a worker's handlers. None of them waits while it is away."""

    def __init__(self, broker: Broker, changed: Callable[[], None]) -> None:
        Link.__init__(self, changed)
        Connection.__init__(self, broker, "link")
        self.away_since = clock.monotonic()
        self._trouble: Exception | None = BrokerUnavailable("the link is not open yet")
        self._tried = threading.Event()
        self._sendings: set[_Sending] = set()
        self._channels: dict[str, _Channel] = {}
        self._heard_at = 0.0
        # Exchanges that have fallen silent, as one does whose quorum queue has lost its majority. Until one
        # confirms again it gets one message at a time, or its messages would take all slots again and again.
        self._doubted: set[str] = set()

    def open(self, *, wait: float = 0.0) -> None:
        """Begin to connect, and wait some seconds for the first try."""
        self.start()
        self._tried.wait(wait)

    def close(self) -> None:
        """End the connection."""
        self.stop()

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> Answers:
        """Send messages, and wait some seconds for the answers. ``waits`` may end that by raising."""
        self.start()  # an operator may have moved the job to a queue of another worker
        sending, end = _Sending(messages), clock.monotonic() + within
        with self._lock:
            if self._trouble is not None:
                return [self._trouble] * len(messages)
            self._sendings.add(sending)
        try:
            self.call(partial(self._write, sending))
            while not sending.done.wait(1.0) and clock.monotonic() < end:
                waits()
        finally:
            with self._lock:
                self._sendings.discard(sending)
        return [sending.answers.get(number, sending.silence) for number in range(len(messages))]

    # The connection's thread.

    def _write(self, sending: _Sending) -> None:
        if sending.done.is_set():
            return
        if not self._is_busy:
            self._hear()
        for number, message in enumerate(sending.messages):
            try:
                channel = self._channel(message.exchange)
            except pika.exceptions.AMQPError as error:
                sending.answer(number, BrokerUnavailable(words_of(error)))
                continue
            if message.exchange in self._doubted and channel.is_busy:
                sending.answer(number, BrokerUnavailable("its exchange confirms nothing"))
            else:
                channel.write(sending, number)

    def _channel(self, exchange: str) -> _Channel:
        channel = self._channels.get(exchange)
        if channel is None or channel.pika.is_closed or channel.pika.is_closing:
            if len(self._channels) >= MANY_CHANNELS:
                self._close_idle()
            channel = self._channels[exchange] = _Channel(self._pika, partial(self._hear, exchange))
        return channel

    def _close_idle(self) -> None:
        for exchange in [exchange for exchange, each in self._channels.items() if not each.is_busy]:
            if (channel := self._channels.pop(exchange).pika).is_open:
                channel.close()

    @property
    def _is_busy(self) -> bool:
        return any(each.is_busy for each in self._channels.values())

    def _hear(self, exchange: str | None = None) -> None:
        self._heard_at = clock.monotonic()
        self._doubted.discard(exchange)

    def _opened(self) -> None:
        self._channels = {}
        # An alarm keeps the connection. A new one would be blocked only after it had taken slots again.
        self._pika.add_on_connection_blocked_callback(
            lambda _, frame: self._lost(BrokerUnavailable(f"RabbitMQ has an alarm: {frame.method.reason}"))
        )
        self._pika.add_on_connection_unblocked_callback(lambda *_: self._is_back())
        self._is_back()

    def _is_back(self) -> None:
        self._hear()
        with self._lock:
            self._trouble = self.away_since = None
        logger.info("action=link_open broker=%s", self._broker)
        self._changed()
        self._tried.set()

    def _tick(self) -> None:
        if self._trouble is None and self._is_busy and clock.monotonic() - self._heard_at > SILENCE:
            self._doubted |= {exchange for exchange, each in self._channels.items() if each.is_busy}
            self._drop(BrokerUnavailable(f"no confirm for {SILENCE:g} seconds"))

    def _lost(self, error: BrokerUnavailable) -> None:
        with self._lock:
            is_news = str(error) != str(self._trouble)
            self._trouble, sendings = error, list(self._sendings)
        if is_news and not self._stopped.is_set():
            self._is_away(error)
        for sending in sendings:
            sending.silence = error
            sending.done.set()
        self._tried.set()
