"""A connection over which any thread sends messages, and waits for their confirms (G16).

Each exchange has its own channel, because one wrong exchange name makes RabbitMQ close the whole channel.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial

import pika

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.current_link import SendResults
from django_backwave.amqp.rabbit.channel import Channel, PendingSend
from django_backwave.amqp.rabbit.connection import Connection, describe_pika_error
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.store.database import clock

#: If RabbitMQ confirms none of the sent messages for this long, it counts as unavailable. Until then, the
#: sending jobs keep waiting in their slots.
CONFIRM_SILENCE_SECONDS = 10.0

#: With this many channels, idle ones are closed before another is opened.
CLOSE_IDLE_CHANNELS_AT = 100


class Sender(Connection):
    """Sends messages, and fails them immediately while RabbitMQ is unavailable.

    ``changed`` is called with each new ``outage_error``, and with None when the outage is over.
    """

    def __init__(
        self, broker: Broker, role: str, changed: Callable[[Exception | None], None] = lambda _: None
    ) -> None:
        super().__init__(broker, role)
        self._changed = changed
        self.outage_error: Exception | None = BrokerUnavailable("the link is not open yet")
        self._tried = threading.Event()
        self._pending_sends: set[PendingSend] = set()
        self._channels: dict[str, Channel] = {}
        self._last_activity_at = 0.0
        # Exchanges that have stopped confirming, as when a quorum queue has lost its majority. Each gets one
        # message at a time until it confirms again. Otherwise its messages would keep taking all slots.
        self._silent_exchanges: set[str] = set()

    def open(self, *, wait: float) -> None:
        """Begin to connect, and wait up to ``wait`` seconds for the result of the first try."""
        self.start()
        self._tried.wait(wait)

    def send(self, messages: Sequence[Outbound], *, until: float, waits: Callable[[], None]) -> SendResults:
        """Send messages together, and wait for the answers until ``until`` on the monotonic clock."""
        sending = PendingSend(messages)
        with self._lock:
            if self.outage_error is not None or not messages:
                return [self.outage_error] * len(messages)
            self._pending_sends.add(sending)
        try:
            self.call(partial(self._write, sending))
            while not sending.done.wait(1.0) and clock.monotonic() < until:
                waits()
        finally:
            with self._lock:
                self._pending_sends.discard(sending)
        return [sending.answers.get(number, sending.default_error) for number in range(len(messages))]

    # The methods below run in the connection's thread.

    def _write(self, sending: PendingSend) -> None:
        if sending.done.is_set():
            return
        if not self._is_busy:
            self._record_activity()
        for number, message in enumerate(sending.messages):
            try:
                channel = self._channel_for_exchange(message.exchange)
            except pika.exceptions.AMQPError as error:
                sending.answer(number, BrokerUnavailable(describe_pika_error(error)))
                continue
            if message.exchange in self._silent_exchanges and channel.is_busy:
                sending.answer(number, BrokerUnavailable("its exchange confirms nothing"))
            else:
                channel.write(sending, number)

    def _channel_for_exchange(self, exchange: str) -> Channel:
        channel = self._channels.get(exchange)
        if channel is None or channel.pika.is_closed or channel.pika.is_closing:
            if len(self._channels) >= CLOSE_IDLE_CHANNELS_AT:
                self._close_idle_channels()
            channel = self._channels[exchange] = Channel(self._pika, partial(self._record_activity, exchange))
        return channel

    def _close_idle_channels(self) -> None:
        for exchange in [exchange for exchange, each in self._channels.items() if not each.is_busy]:
            if (channel := self._channels.pop(exchange).pika).is_open:
                channel.close()

    @property
    def _is_busy(self) -> bool:
        return any(each.is_busy for each in self._channels.values())

    def _record_activity(self, exchange: str | None = None) -> None:
        self._last_activity_at = clock.monotonic()
        self._silent_exchanges.discard(exchange)

    def _on_open(self) -> None:
        self._channels = {}
        # While RabbitMQ blocks publishers (low memory or disk), report an outage but keep the connection. A
        # new one would look healthy until its first publish, so jobs would occupy slots again in vain.
        self._pika.add_on_connection_blocked_callback(
            lambda _, frame: self._on_connection_lost(
                BrokerUnavailable(f"RabbitMQ has an alarm: {frame.method.reason}")
            )
        )
        self._pika.add_on_connection_unblocked_callback(lambda *_: self._mark_available())
        self._mark_available()

    def _mark_available(self) -> None:
        self._record_activity()
        with self._lock:
            self.outage_error = None
        self._changed(None)
        self._tried.set()

    def _on_tick(self) -> None:
        if (
            self.outage_error is None
            and self._is_busy
            and clock.monotonic() - self._last_activity_at > CONFIRM_SILENCE_SECONDS
        ):
            self._silent_exchanges |= {exchange for exchange, each in self._channels.items() if each.is_busy}
            self._abort_connection(BrokerUnavailable(f"no confirm for {CONFIRM_SILENCE_SECONDS:g} seconds"))

    def _on_connection_lost(self, error: BrokerUnavailable) -> None:
        with self._lock:
            is_news = str(error) != str(self.outage_error)
            self.outage_error, sendings = error, list(self._pending_sends)
        if is_news and not self._stopped.is_set():
            self._changed(error)
        for sending in sendings:
            sending.default_error = error
            sending.done.set()
        self._tried.set()
