"""Sends a worker's messages to RabbitMQ, and isolates any *poison* message that makes it close the channel.

RabbitMQ doesn't say which message made it close a channel or a connection. So the messages that were in
flight are sent again one by one, on a separate connection, where the poison message affects no others.
"""

import threading
from collections.abc import Callable, Sequence

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.current_link import Link, SendResults, logger
from django_backwave.amqp.rabbit.channel import BrokenOff
from django_backwave.amqp.rabbit.sender import Sender
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable, MessageRefused
from django_backwave.store.database import clock

#: The worker remembers this many messages that made RabbitMQ close the channel, to send their retries alone.
MAX_POISON_IDS = 10_000


class RabbitLink(Link):
    """Sends the messages of all of a worker's jobs over one shared RabbitMQ connection."""

    def __init__(self, broker: Broker, changed: Callable[[], None]) -> None:
        super().__init__(changed)
        self.unavailable_since = clock.monotonic()
        self._broker = broker
        self.sender = Sender(broker, "link", self._on_availability_change)
        self._lock = threading.Lock()
        self._poison_ids: dict[str, None] = {}  # the oldest first

    def open(self, *, wait: float = 0.0) -> None:
        """Begin to connect, and wait up to ``wait`` seconds for the result of the first try."""
        self.sender.open(wait=wait)

    def close(self) -> None:
        """End the connection."""
        self.sender.stop()

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> SendResults:
        """Send messages, and wait up to ``within`` seconds for RabbitMQ to confirm them.

        ``waits`` is called regularly during the wait, and may raise to end it.
        """
        # Connect if necessary. A worker that doesn't serve the queue ``messages`` has not connected yet, but
        # can still get such a job if an operator has moved it to another queue.
        self.sender.start()
        until = clock.monotonic() + within
        together = {number: each for number, each in enumerate(messages) if each.id not in self._poison_ids}
        first = self.sender.send(list(together.values()), until=until, waits=waits)
        answers = {
            n: each for n, each in zip(together, first, strict=True) if not isinstance(each, BrokenOff)
        }
        if suspects := {number: each for number, each in enumerate(messages) if number not in answers}:
            answers |= self._send_one_by_one(suspects, until, waits)
        return [answers[number] for number in range(len(messages))]

    def _send_one_by_one(
        self, suspects: dict[int, Outbound], until: float, waits: Callable[[], None]
    ) -> dict[int, Exception | None]:
        late = BrokerUnavailable("it was broken off, and no time was left to send it alone")
        answers: dict[int, Exception | None] = dict.fromkeys(suspects, late)
        sender = self._open_separate_sender(until)
        try:
            for number, message in suspects.items():
                waits()
                if clock.monotonic() >= until:
                    break
                [answer] = sender.send([message], until=until, waits=waits)
                if isinstance(answer, BrokenOff):
                    sender.stop()
                    # Reconnect to find the cause. If that fails, RabbitMQ is down. Otherwise this message
                    # made RabbitMQ close the connection.
                    sender = self._open_separate_sender(until)
                    answer = sender.outage_error or self._mark_as_poison(message, answer)
                answers[number] = answer
        finally:
            sender.stop()
        return answers

    def _open_separate_sender(self, until: float) -> Sender:
        sender = Sender(self._broker, "alone")
        sender.open(wait=until - clock.monotonic())
        return sender

    def _mark_as_poison(self, message: Outbound, cause: Exception) -> MessageRefused:
        with self._lock:
            self._poison_ids[message.id] = None
            if len(self._poison_ids) > MAX_POISON_IDS:
                del self._poison_ids[next(iter(self._poison_ids))]
        return MessageRefused(f"RabbitMQ breaks off when it gets this message, also by itself: {cause}")

    def _on_availability_change(self, error: Exception | None) -> None:
        if error is not None:
            self._mark_unavailable(error)
            return
        self.unavailable_since = None
        logger.info("action=link_open broker=%s", self._broker)
        self._changed()
