"""Lets tests record the RabbitMQ messages that jobs send, and pass messages to handlers, without a broker."""

from base64 import b64encode
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Unpack

from django_backwave.amqp import duplicates, outgoing_validation
from django_backwave.amqp.consuming.handler_call import call_handler
from django_backwave.amqp.current_link import Link, SendResults
from django_backwave.amqp.incoming import Message
from django_backwave.amqp.receivers import Handler, Receiver, declared
from django_backwave.amqp.store import inbox
from django_backwave.base.ids import new_id
from django_backwave.base.reprs import short_repr
from django_backwave.client import discovery, hooks
from django_backwave.core.bridge import Outbound
from django_backwave.testing.autocommit import emulate_autocommit


class MessageRecorder(Link):
    """Replaces the broker connection in ``run_jobs()``. It records messages and reports them as confirmed."""

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[Message] = []

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> SendResults:
        """Record the messages in the form in which a receiver would get them."""
        self.sent += map(_to_received_message, messages)
        return [None] * len(messages)

    def pop_sent_messages(self) -> tuple[Message, ...]:
        """Return the messages that were sent since the last call."""
        sent, self.sent = self.sent, []
        return tuple(sent)


def _to_received_message(message: Outbound) -> Message:
    fields = {
        name: value for name, value in message._asdict().items() if name in Message.__dataclass_fields__
    }
    fields["headers"] = dict(message.headers or {})
    return Message(raw=outgoing_validation.body_bytes(message), **fields)


def receive(
    handler: Handler | str,
    body: Any,
    *,
    id: str | None = None,
    exchange: str = "",
    routing_key: str | None = None,
    app_id: str = "",
    timestamp: datetime | None = None,
    **properties: Unpack[outgoing_validation.Properties],
) -> bool:
    """Pass a message to its handler as a consumer does, without a broker; return False for a duplicate.

    A handler's error is raised here.

    Args:
        handler: A function with ``@on_message``, or the name of its broker queue.
        body: The body as ``publish`` takes it, or any bytes.
        id: The sender's id of the message. Default: a new one.
        exchange: The exchange that the message came through.
        routing_key: Its routing key. Default: the name of the broker queue.
        app_id: The name of the application that sent it.
        timestamp: The time that the sender gave it.
        **properties: The options of ``publish`` that describe a message, such as ``type`` and ``headers``.

    Example:
        >>> from django_backwave.amqp import on_message
        >>> @on_message("payments")
        ... def book(message):
        ...     send_receipt.enqueue(message.body["order"])
        >>> receive(book, {"order": 7}, id="payment-1"), receive(book, {"order": 7}, id="payment-1")
        (True, False)
    """
    receiver, shared = _find_receiver(handler), outgoing_validation.validate_properties(properties)
    where = (
        str(new_id() if id is None else id),
        exchange,
        receiver.queue if routing_key is None else routing_key,
    )
    if isinstance(body, bytes):  # not validated, because an external sender could send any bytes
        sent = Outbound(*where, b64encode(body).decode(), base64=True, **shared)
    else:
        sent = outgoing_validation.validate_message(*where, body, shared)
    return deliver(receiver, replace(_to_received_message(sent), app_id=app_id, timestamp=timestamp))


def deliver(receiver: Receiver, message: Message) -> bool:
    """Call a message's handler in a transaction of its own, or return False for a duplicate."""
    id, using, digest = receiver.id_of(message), receiver.database, message.digest()
    row = receiver.received_id(id)
    with emulate_autocommit(), inbox.receiving_transaction({row: digest}, using=using) as new:
        if new:
            call_handler(receiver, message, id, hooks.around_hooks(), is_alone=True)
        else:
            duplicates.record_duplicates(receiver.queue, [duplicates.Duplicate(id, row, digest)], using=using)
    return bool(new)


def _find_receiver(handler: Handler | str) -> Receiver:
    discovery.discover_once()
    found = [each for each in declared().values() if handler in (each.handler, each.queue)]
    if len(found) != 1:
        queues = ", ".join(repr(each.queue) for each in found or declared().values()) or "none"
        raise ValueError(
            "receive() needs the handler of one broker queue, or that queue's name, "
            f"got {short_repr(handler)}. There are: {queues}."
        )
    return found[0]
