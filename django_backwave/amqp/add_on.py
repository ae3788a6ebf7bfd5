"""Gives a worker its link to RabbitMQ, and runs the maintenance tasks for messages."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django_backwave import conf
from django_backwave.amqp import current_link, sequences
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.store import inbox
from django_backwave.core.bridge import MESSAGES
from django_backwave.worker import clock
from django_backwave.worker.add_on import AddOn, SweepResult
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime

#: How long a draining worker waits for RabbitMQ at startup. Without the link it sends no messages.
DRAIN_CONNECT_TIMEOUT_SECONDS = 10.0

#: The time between two searches for sequences without a flush job. Their messages wait until then.
REVIVE_INTERVAL_SECONDS = 60.0


class MessagesAddOn(AddOn):
    """Owns the link, which triggers a heartbeat whenever RabbitMQ becomes unavailable or available again."""

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._link = link_from_settings(runtime.heartbeat_timer.beat_now)
        self._keep_received = conf.seconds_or_none("KEEP_RECEIVED")
        self._revive_cursor = ""  # where the next search for sequences without a flush begins
        self._revive_at = clock.monotonic() + REVIVE_INTERVAL_SECONDS * clock.random()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let this process's jobs send over the link."""
        with current_link.use_link(self._link):
            yield

    def start(self) -> None:
        """Connect, if the worker sends messages."""
        if self.runtime.options.serves(MESSAGES):
            self._link.open(wait=DRAIN_CONNECT_TIMEOUT_SECONDS if self.runtime.options.drain else 0.0)

    def sweep(self) -> SweepResult:
        """Periodically enqueue a flush job for the sequences that have lost theirs."""
        if clock.monotonic() >= self._revive_at:
            self._revive_at = clock.monotonic() + REVIVE_INTERVAL_SECONDS
            self._revive_cursor = sequences.enqueue_missing_flushes(
                after=self._revive_cursor, using=self.runtime.using
            )
        return SweepResult()

    def prune(self) -> bool:
        """Delete one batch of old records of received messages. Return whether more may remain."""
        return inbox.prune(keep=self._keep_received, using=self.runtime.using) >= inbox.PRUNE_BATCH_SIZE

    def closed_queues(self) -> set[str]:
        """Close the queue ``messages`` while RabbitMQ is unavailable: its jobs would only waste slots."""
        return {MESSAGES} if self._link.away_since else set()

    def announced(self) -> dict[str, Any]:
        """Return for how long RabbitMQ has been unavailable, if it is."""
        since = self._link.away_since
        return {"link_away_for": clock.monotonic() - since} if since else {}


def link_from_settings(changed: Callable[[], None]) -> current_link.Link:
    """Return a link that calls ``changed`` when RabbitMQ becomes unavailable or available again."""
    if (broker := configured_broker()) is None:
        return current_link.Link(changed)
    from django_backwave.amqp.rabbit.link import RabbitLink

    return RabbitLink(broker, changed)
