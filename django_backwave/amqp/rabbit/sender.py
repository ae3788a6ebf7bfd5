"""A connection over which any thread sends messages, and waits for their confirms (G16).

Each exchange has its own channel, because one wrong exchange name makes RabbitMQ close the whole channel.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial

import pika

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.current_link import Answers
from django_backwave.amqp.rabbit.channel import Channel, Sending
from django_backwave.amqp.rabbit.connection import Connection, words_of
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.store.database import clock

#: After this long without any confirm, RabbitMQ counts as unavailable. Handlers hold their slots until then.
SILENCE = 10.0

#: With this many channels, idle ones are closed before another is opened.
MANY_CHANNELS = 100


class Sender(Connection):
    """Sends messages, and fails them immediately while RabbitMQ is unavailable.

    ``changed`` is called with each new ``outage_error``, and with None when the outage is over.
    """

    def __init__(
        self, broker: Broker, role: str, changed: Callable[[Exception | None], None] = lambda _: None
    ) -> None:
        super().__init__(broker, role)
        self._changed = changed
        self.trouble: Exception | None = BrokerUnavailable("the link is not open yet")
        self._tried = threading.Event()
        self._sendings: set[Sending] = set()
        self._channels: dict[str, Channel] = {}
        self._heard_at = 0.0
        # Exchanges that have stopped confirming, as when a quorum queue has lost its majority. Each gets one
        # message at a time until it confirms again. Otherwise its messages would keep taking all slots.
        self._doubted: set[str] = set()

    def open(self, *, wait: float) -> None:
        """Begin to connect, and wait up to ``wait`` seconds for the result of the first try."""
        self.start()
        self._tried.wait(wait)

    def send(self, messages: Sequence[Outbound], *, until: float, waits: Callable[[], None]) -> Answers:
        """Send messages together, and wait for the answers until ``until`` on the monotonic clock."""
        sending = Sending(messages)
        with self._lock:
            if self.trouble is not None or not messages:
                return [self.trouble] * len(messages)
            self._sendings.add(sending)
        try:
            self.call(partial(self._write, sending))
            while not sending.done.wait(1.0) and clock.monotonic() < until:
                waits()
        finally:
            with self._lock:
                self._sendings.discard(sending)
        return [sending.answers.get(number, sending.silence) for number in range(len(messages))]

    # The methods below run in the connection's thread.

    def _write(self, sending: Sending) -> None:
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

    def _channel(self, exchange: str) -> Channel:
        channel = self._channels.get(exchange)
        if channel is None or channel.pika.is_closed or channel.pika.is_closing:
            if len(self._channels) >= MANY_CHANNELS:
                self._close_idle()
            channel = self._channels[exchange] = Channel(self._pika, partial(self._hear, exchange))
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
        # Keep the connection during a resource alarm. A new one would be blocked only after its messages had
        # taken slots again.
        self._pika.add_on_connection_blocked_callback(
            lambda _, frame: self._lost(BrokerUnavailable(f"RabbitMQ has an alarm: {frame.method.reason}"))
        )
        self._pika.add_on_connection_unblocked_callback(lambda *_: self._is_back())
        self._is_back()

    def _is_back(self) -> None:
        self._hear()
        with self._lock:
            self.trouble = None
        self._changed(None)
        self._tried.set()

    def _tick(self) -> None:
        if self.trouble is None and self._is_busy and clock.monotonic() - self._heard_at > SILENCE:
            self._doubted |= {exchange for exchange, each in self._channels.items() if each.is_busy}
            self._drop(BrokerUnavailable(f"no confirm for {SILENCE:g} seconds"))

    def _lost(self, error: BrokerUnavailable) -> None:
        with self._lock:
            is_news = str(error) != str(self.trouble)
            self.trouble, sendings = error, list(self._sendings)
        if is_news and not self._stopped.is_set():
            self._changed(error)
        for sending in sendings:
            sending.silence = error
            sending.done.set()
        self._tried.set()
