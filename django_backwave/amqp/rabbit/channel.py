"""A channel with publisher confirms: it publishes messages, and records RabbitMQ's answer for each."""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any

import pika
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker, StreamLostError

from django_backwave.amqp.outgoing_validation import body_bytes
from django_backwave.amqp.rabbit.connection import NOT_FOUND, describe_pika_error
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable, MessageRefused, MessageReturned
from django_backwave.store.database.failpoint import failpoint

#: The code with which RabbitMQ closes connections at its shutdown, or on an operator's command.
_CONNECTION_FORCED = 320


class BrokenOff(BrokerUnavailable):
    """The channel or the connection ended while a message was in flight. That message may be the cause."""


class PendingSend:
    """The messages of one call to ``send``, and the answers received for them so far."""

    def __init__(self, messages: Sequence[Outbound]) -> None:
        self.messages, self.answers = messages, dict[int, Exception | None]()
        self.done = threading.Event()
        self.default_error: Exception = BrokerUnavailable("no confirm came in time")

    def answer(self, number: int, error: Exception | None) -> None:
        """Record the answer for one message."""
        self.answers[number] = error
        if len(self.answers) == len(self.messages):
            self.done.set()


class Channel:
    """The AMQP channel for publishing to one exchange. Only the connection's thread uses it."""

    def __init__(self, connection: Any, on_confirm: Callable[[], None]) -> None:
        self._notify_confirm = on_confirm
        # The messages that wait for the channel to be ready. None once publisher confirms are enabled.
        self._unwritten: list[tuple[PendingSend, int]] | None = []
        self._unconfirmed: dict[int, tuple[PendingSend, int]] = {}
        # How often RabbitMQ has returned each message id as unroutable. One id may be sent several times.
        self._returned: Counter[str] = Counter()
        self._tag = 0
        self.pika = connection.channel(on_open_callback=self._on_open)
        self.pika.add_on_close_callback(self._on_close)

    @property
    def is_busy(self) -> bool:
        """Whether any message on this channel is still waiting for RabbitMQ's confirm."""
        return bool(self._unwritten or self._unconfirmed)

    def write(self, sending: PendingSend, number: int) -> None:
        """Publish one message of ``sending``, or buffer it until the channel is ready."""
        if self._unwritten is not None:
            self._unwritten.append((sending, number))
            return
        message = sending.messages[number]
        try:
            data, properties = body_bytes(message), _pika_properties(message)
            self.pika.basic_publish(
                message.exchange, message.routing_key, data, properties, message.mandatory
            )
        except Exception as error:  # pika could not encode the message, and has sent none of it
            sending.answer(number, MessageRefused(f"AMQP can't hold it: {error!r}"))
            return
        self._tag += 1
        self._unconfirmed[self._tag] = sending, number
        failpoint("publish: written")

    def _on_open(self, channel: Any) -> None:
        channel.add_on_return_callback(self._on_return)
        channel.confirm_delivery(self._on_confirm, self._on_confirms_enabled)

    def _on_confirms_enabled(self, _: object) -> None:
        unwritten, self._unwritten = self._unwritten or [], None
        for each in unwritten:
            self.write(*each)

    def _on_return(self, _: object, __: object, properties: Any, ___: object) -> None:
        # Only count the return here. RabbitMQ confirms the message next, and the error is reported then.
        self._returned[properties.message_id] += 1

    def _on_confirm(self, frame: Any) -> None:
        self._notify_confirm()
        last = frame.method.delivery_tag
        tags = (
            list(takewhile(lambda tag: tag <= last, self._unconfirmed)) if frame.method.multiple else [last]
        )
        for tag in filter(self._unconfirmed.__contains__, tags):
            sending, number = self._unconfirmed.pop(tag)
            sending.answer(number, self._error_for_confirm(sending.messages[number], frame.method))

    def _error_for_confirm(self, message: Outbound, method: Any) -> Exception | None:
        if message.id in self._returned:
            self._returned[message.id] -= 1
            if not self._returned[message.id]:
                del self._returned[message.id]
            return MessageReturned(
                f"No broker queue is bound to the exchange {message.exchange!r} for the routing key "
                f"{message.routing_key!r}. Bind one. If it is normal that nobody listens, publish with "
                "mandatory=False."
            )
        if isinstance(method, pika.spec.Basic.Nack):
            return BrokerUnavailable("RabbitMQ did not take it; a broker queue may be full")
        return None

    def _on_close(self, _: object, reason: Exception) -> None:
        kind = _error_class_for_close(reason)
        for sending, number in (*(self._unwritten or ()), *self._unconfirmed.values()):
            sending.answer(number, kind(describe_pika_error(reason)))
        self._unwritten, self._unconfirmed = None, {}


def _error_class_for_close(reason: Exception) -> type[Exception]:
    if isinstance(reason, ChannelClosedByBroker):  # a missing exchange affects all messages on the channel
        return MessageRefused if reason.reply_code == NOT_FOUND else BrokenOff
    if isinstance(reason, ConnectionClosedByBroker):
        return BrokerUnavailable if reason.reply_code == _CONNECTION_FORCED else BrokenOff
    return BrokenOff if isinstance(reason, StreamLostError) else BrokerUnavailable


def _pika_properties(message: Outbound) -> pika.BasicProperties:
    return pika.BasicProperties(
        message_id=message.id,
        delivery_mode=2,
        content_type=message.content_type,
        content_encoding=message.content_encoding or None,
        type=message.type or None,
        correlation_id=message.correlation_id or None,
        reply_to=message.reply_to or None,
        priority=message.priority,
        expiration=None if message.expiration is None else str(message.expiration),
        headers=message.headers,  # type: ignore[arg-type] # pika only reads them
    )
