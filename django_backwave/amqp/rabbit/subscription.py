"""Consumes one RabbitMQ queue, and acks its messages.

Messages are never nacked or rejected, because RabbitMQ drops a message that is redelivered too often.

For the same reason, a subscription begins with a prefetch of 1, and keeps it while messages are redelivered.
A crash counts as a delivery of every message that the consumer holds. So a message that crashes consumers
would otherwise use up the deliveries of those that only wait behind it.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from django_backwave.amqp.current_link import logger
from django_backwave.amqp.incoming import Message, parse_amqp_timestamp, to_json_value
from django_backwave.amqp.rabbit.connection import NOT_FOUND, describe_pika_error
from django_backwave.amqp.rabbit.queue_inspection import QUEUE_ARGUMENTS
from django_backwave.logs import warn_once
from django_backwave.store.database import clock

#: While more messages wait, acks are collected for this long, because waking the thread for each is slow.
ACK_DELAY_SECONDS = 0.01


class Delivery(NamedTuple):
    """A message, and what is needed to ack it."""

    message: Message
    redelivered: bool
    tag: int


class Subscription:
    """Consumes one RabbitMQ queue on its own channel, and buffers the messages that arrive.

    ``left_unacked`` describes the messages that could be neither handled nor stored as jobs.
    ``replace`` is called if only another channel can widen the prefetch. It makes a subscription that has
    this one as its ``predecessor``.
    """

    def __init__(
        self,
        queue: str,
        connection: Any,
        prefetch: int,
        arrival_condition: threading.Condition,
        *,
        declare: bool,
        call_in_thread: Callable[[Callable[[], object]], None],
        replace: Callable[["Subscription"], None],
        predecessor: "Subscription | None" = None,
    ) -> None:
        self.queue, self._prefetch, self._arrival_condition, self._declare = (
            queue,
            prefetch,
            arrival_condition,
            declare,
        )
        self._call_in_thread, self._replace, self._predecessor = call_in_thread, replace, predecessor
        self.was_missing = False
        self.arrived: deque[Delivery] = deque()
        self.left_unacked: list[str] = []
        self.closed_at: float | None = None
        self._finished_tags: deque[int] = deque()  # of the messages that are to be acked
        self._is_ack_scheduled = False
        self._current_prefetch = 1 if predecessor is None else prefetch
        self._has_new_message = False  # one has arrived that is not redelivered
        self._is_widening = False
        self._served_consumer: str | None = None  # the one that has got the latest message
        self._is_replaced = False
        self._consumer: str | None = None
        self._wanted = True
        self._channel = connection.channel(on_open_callback=self._on_open)
        self._channel.add_on_close_callback(self._on_close)
        # pika rejects a message whose headers it can't parse, and RabbitMQ would then discard the message.
        # Replace that call, so that the message stays unacked instead.
        self._channel.basic_reject = lambda *_, **__: self.leave_unacked(
            "one whose headers are nested too deeply"
        )

    @property
    def is_consuming(self) -> bool:
        """Whether the subscription is currently receiving messages."""
        return self._wanted and self._consumer is not None and self.closed_at is None

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        """Have messages acked soon. This does nothing once the channel is closed."""
        self._finished_tags.extend(each.tag for each in deliveries)
        if not self.arrived:
            self._call_in_thread(self.send_acks)
        elif not self._is_ack_scheduled:
            self._is_ack_scheduled = True
            self._call_in_thread(self._send_acks_later)

    def _send_acks_later(self) -> None:
        if self._channel.is_open:
            self._channel.connection.ioloop.call_later(ACK_DELAY_SECONDS, self.send_acks)

    def send_acks(self) -> None:
        """Ack the finished messages, unless the prefetch is widened first. Call this in pika's thread."""
        self._is_ack_scheduled = False
        if self._finished_tags and self._has_new_message:
            self._begin_widening()
        if not self._is_widening:
            self.flush_acks()

    def flush_acks(self) -> None:
        """Ack the finished messages now. Call this in pika's thread."""
        # Ack each tag separately: a cumulative ack would include the messages that must stay unacked.
        while self._finished_tags and self._channel.is_open:
            self._channel.basic_ack(self._finished_tags.popleft())

    # RabbitMQ fixes a consumer's prefetch when it starts, so widening takes a second consumer. Acks wait
    # until the first is gone, or both would get messages, in any order. The second starts before that,
    # because an auto-delete queue goes with its last consumer.

    def _begin_widening(self) -> None:
        if self._current_prefetch < self._prefetch and not self._is_widening:
            self._is_widening = True
            self._continue_widening(self._add_wide_consumer)

    def _continue_widening(self, proceed: Callable[[int], None]) -> None:
        """Count the waiting messages, and pass their number to ``proceed`` unless the subscription ends."""

        def on_counted(frame: Any) -> None:
            if self._wanted and self._channel.is_open:
                proceed(frame.method.message_count)

        if self._wanted and self._channel.is_open:
            self._channel.queue_declare(self.queue, passive=True, callback=on_counted)
        else:
            self._end_widening()

    def _add_wide_consumer(self, waiting: int) -> None:
        if not (waiting or self.left_unacked):  # only a delivery shows whether a second consumer is served
            self._end_widening()
            return
        narrow, self._current_prefetch = self._consumer, self._prefetch
        self._channel.basic_qos(prefetch_count=self._prefetch)
        self._consumer = self._channel.basic_consume(self.queue, self._on_message)
        self._continue_widening(lambda _: self._remove_narrow_consumer(narrow))

    def _remove_narrow_consumer(self, narrow: str | None) -> None:
        """Cancel the first consumer if the second has got a message. Otherwise move to another channel.

        The first may then be its queue's single active consumer. If that is cancelled, a classic queue leaves
        its messages waiting, and crashes at the next one. The end of a channel is safe.
        """
        if self._served_consumer == self._consumer:
            self._channel.basic_cancel(narrow, self._end_widening)
        else:
            self._is_replaced, self._wanted = True, False
            self._replace(self)

    def _end_widening(self, _: object = None) -> None:
        self._is_widening = False
        self.flush_acks()

    def _close_predecessor(self) -> None:
        if self._predecessor is not None:
            self._predecessor.close()
            self._predecessor = None

    def close(self) -> None:
        """Send the acks, and close the channel without cancelling its consumers, as pika otherwise would."""
        self.flush_acks()
        if self._channel.is_open:
            self._channel.basic_cancel = lambda *_, **__: None
            self._channel.close()

    def leave_unacked(self, description: str) -> None:
        """Record that a message stays unacked."""
        self.left_unacked.append(description)
        logger.error("action=message_left queue=%s: it stays unacked: %s", self.queue, description)
        self._call_in_thread(self._begin_widening)  # or that message would use up a prefetch of 1

    def cancel(self) -> None:
        """Ask RabbitMQ to deliver no more messages from this queue."""
        self._wanted = False
        self._close_predecessor()
        if self._channel.is_open and not self._is_replaced:
            # The wide consumer goes first, so that it can't become the active one. With a callback, pika
            # still delivers the messages that are already on their way.
            for consumer in reversed(self._channel.consumer_tags):
                self._channel.basic_cancel(consumer, self._end_widening)

    def _on_open(self, channel: Any) -> None:
        # Subscribe again if RabbitMQ cancels the subscription, as it does when a queue moves to another node.
        channel.add_on_cancel_callback(self._start_consuming)
        if self._declare:
            channel.queue_declare(
                self.queue, durable=True, arguments=QUEUE_ARGUMENTS, callback=self._on_queue_declared
            )
        channel.basic_qos(prefetch_count=self._current_prefetch, callback=self._start_consuming)

    def _on_queue_declared(self, _: object) -> None:
        line = "action=queue_declared queue=%s: it was gone, with its messages and bindings. Bind it again"
        logger.warning(line, self.queue)

    def _start_consuming(self, _: object) -> None:
        if self._wanted:
            self._consumer = self._channel.basic_consume(
                self.queue, self._on_message, callback=self._on_consuming
            )

    def _on_consuming(self, _: object) -> None:
        if self._predecessor is None:
            logger.info("action=consuming queue=%s", self.queue)
        self._close_predecessor()

    def _on_message(self, _: object, method: Any, properties: Any, body: bytes) -> None:
        if self._is_replaced:
            return  # RabbitMQ takes the message back when the channel closes
        message = Message(
            id=to_json_value(properties.message_id or ""),
            raw=body,
            exchange=to_json_value(method.exchange),
            routing_key=to_json_value(method.routing_key),
            type=to_json_value(properties.type or ""),
            content_type=to_json_value(properties.content_type or ""),
            content_encoding=to_json_value(properties.content_encoding or ""),
            correlation_id=to_json_value(properties.correlation_id or ""),
            reply_to=to_json_value(properties.reply_to or ""),
            app_id=to_json_value(properties.app_id or ""),
            timestamp=parse_amqp_timestamp(properties.timestamp),
            headers=to_json_value(properties.headers or {}),
        )
        if message.reply_to and message.correlation_id != (properties.correlation_id or ""):
            line = (
                "action=binary_correlation_id queue=%s: a reply can't repeat it; let the requester send text"
            )
            warn_once(logger, line, self.queue)
        self._served_consumer = method.consumer_tag
        self._has_new_message |= not method.redelivered
        with self._arrival_condition:
            self.arrived.append(Delivery(message, method.redelivered, method.delivery_tag))
            self._arrival_condition.notify()

    def _on_close(self, _: object, reason: Exception) -> None:
        self._close_predecessor()
        with self._arrival_condition:
            self.arrived.clear()  # these can't be acked on a closed channel, and RabbitMQ will redeliver them
            self.was_missing = getattr(reason, "reply_code", None) == NOT_FOUND
            self.closed_at = clock.monotonic()
        if self._wanted and self._channel.connection.is_open:
            logger.error("action=consume_failed queue=%s error=%s", self.queue, describe_pika_error(reason))
