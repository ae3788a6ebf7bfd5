"""Gives a worker its connection to RabbitMQ, and runs the maintenance tasks for messages."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django_backwave import conf
from django_backwave.amqp import current_link, reads, sequences
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.store import inbox
from django_backwave.core.bridge import MESSAGES
from django_backwave.worker import clock
from django_backwave.worker.add_on import AddOn, SweepResult
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime

#: How long a worker with ``--drain`` waits at startup for its RabbitMQ connection. Without the wait, it could
#: exit before it has sent any message.
DRAIN_CONNECT_TIMEOUT_SECONDS = 10.0

#: How often a worker looks for message sequences that have unsent messages but no job to send them.
MISSING_FLUSH_CHECK_SECONDS = 60.0


class MessagesAddOn(AddOn):
    """Owns the worker's RabbitMQ connection. A change in its availability triggers an immediate heartbeat."""

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._link = link_from_settings(runtime.heartbeat_timer.beat_now)
        self._keep_received = conf.seconds_or_none("KEEP_RECEIVED")
        self._revive_cursor = ""  # the sequence name after which the next search for unsent messages begins
        self._is_first_search = True
        self._revive_at = clock.monotonic() + MISSING_FLUSH_CHECK_SECONDS * clock.random()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make the RabbitMQ connection available to this process's jobs while the worker runs."""
        with current_link.use_link(self._link):
            yield

    def start(self) -> None:
        """Connect to RabbitMQ, if the worker serves the queue whose jobs send messages."""
        if self.runtime.options.serves(MESSAGES):
            self._link.open(wait=DRAIN_CONNECT_TIMEOUT_SECONDS if self.runtime.options.drain else 0.0)

    def sweep(self) -> SweepResult:
        """Periodically enqueue a sending job for each message sequence that has messages but no such job."""
        if clock.monotonic() >= self._revive_at:
            self._revive_at = clock.monotonic() + MISSING_FLUSH_CHECK_SECONDS
            self._revive_cursor = sequences.enqueue_missing_flushes(
                after=self._revive_cursor, using=self.runtime.using
            )
            if self._is_first_search and self._revive_cursor:
                # Also search a random part, because a short-lived worker never gets to the later sequences.
                start = reads.pick_random_sequence(using=self.runtime.using)
                sequences.enqueue_missing_flushes(after=start, using=self.runtime.using)
            self._is_first_search = False
        return SweepResult()

    def prune(self) -> bool:
        """Delete one batch of old records of received messages. Return whether more may remain."""
        return inbox.prune(keep=self._keep_received, using=self.runtime.using) >= inbox.PRUNE_BATCH_SIZE

    def closed_queues(self) -> set[str]:
        """Stop claiming from the queue ``messages`` while RabbitMQ is down: its jobs would waste slots."""
        return {MESSAGES} if self._link.unavailable_since else set()

    def announced(self) -> dict[str, Any]:
        """Return for how many seconds RabbitMQ has been unavailable, if it is, for the worker's row."""
        since = self._link.unavailable_since
        return {"link_away_for": clock.monotonic() - since} if since else {}


def link_from_settings(changed: Callable[[], None]) -> current_link.Link:
    """Return the link that sends to the configured RabbitMQ, or one that always fails if none is configured.

    The link calls ``changed`` whenever RabbitMQ becomes unavailable or available again.
    """
    if (broker := configured_broker()) is None:
        return current_link.Link(changed)
    from django_backwave.amqp.rabbit.link import RabbitLink

    return RabbitLink(broker, changed)
