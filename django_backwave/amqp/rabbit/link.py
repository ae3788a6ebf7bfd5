"""The link to RabbitMQ: sends a worker's messages, and isolates a *poison* message that closes the channel.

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

#: The most ids of poison messages that are remembered, so that their retries are sent alone.
MAX_POISON_IDS = 10_000


class RabbitLink(Link):
    """One connection for all of a worker's handlers."""

    def __init__(self, broker: Broker, changed: Callable[[], None]) -> None:
        super().__init__(changed)
        self.away_since = clock.monotonic()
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
        """Send messages, and wait ``within`` seconds for confirms. ``waits`` may raise to end the wait."""
        self.sender.start()  # not started yet if an operator has moved the job to another queue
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
        alone = self._open_separate_sender(until)
        try:
            for number, message in suspects.items():
                waits()
                if clock.monotonic() >= until:
                    break
                [answer] = alone.send([message], until=until, waits=waits)
                if isinstance(answer, BrokenOff):
                    alone.stop()
                    # If a new sender can't connect either, the cause was an outage.
                    alone = self._open_separate_sender(until)
                    answer = alone.outage_error or self._mark_as_poison(message, answer)
                answers[number] = answer
        finally:
            alone.stop()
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

    def _on_availability_change(self, trouble: Exception | None) -> None:
        if trouble is not None:
            self._mark_unavailable(trouble)
            return
        self.away_since = None
        logger.info("action=link_open broker=%s", self._broker)
        self._changed()
