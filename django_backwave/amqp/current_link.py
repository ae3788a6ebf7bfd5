"""Holds this process's *link*: the object through which jobs send messages to RabbitMQ.

A worker installs the real link, and the test helper ``run_jobs()`` installs a fake.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from django_backwave import system
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.logs import get_logger
from django_backwave.store.database import clock

logger = get_logger("rabbitmq")

#: The result of sending each message: None if RabbitMQ confirmed and routed it, or else the error.
type SendResults = list[Exception | None]


class Link:
    """Sends messages to RabbitMQ. This base class is used if no broker is configured, and fails each send.

    It reports an outage only after a job has tried to send. An outage stops the claims from the job queue
    ``messages``, and a project without RabbitMQ may use that queue name for its own jobs.
    """

    def __init__(self, changed: Callable[[], None] = lambda: None) -> None:
        self._changed = changed
        self.unavailable_since: float | None = None  # the monotonic time at which RabbitMQ became unavailable

    def open(self, *, wait: float = 0.0) -> None:
        """Begin to connect, and wait up to ``wait`` seconds for the result of the first try."""

    def close(self) -> None:
        """End the connection."""

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> SendResults:
        """Send messages, and wait up to ``within`` seconds for RabbitMQ to confirm them.

        ``waits`` is called regularly during the wait, and may raise to end it.
        """
        error = BrokerUnavailable("BACKWAVE['RABBITMQ'] is not set in this worker")
        if self.unavailable_since is None:
            self._mark_unavailable(error)
        return [error] * len(messages)

    def _mark_unavailable(self, error: BaseException) -> None:
        logger.warning("action=link_away error=%s: messages wait, and other jobs continue", error)
        self.unavailable_since = self.unavailable_since or clock.monotonic()
        self._changed()


_link: Link | None = None


def get_link() -> Link:
    """Return the link through which this process sends to RabbitMQ."""
    return _link or Link()


@contextmanager
def use_link(link: Link) -> Iterator[None]:
    """Send this process's messages through ``link`` during the block, and close the link afterwards."""
    global _link
    before, _link = _link, link
    try:
        yield
    finally:
        _link = before
        link.close()


def _forget_link_after_fork() -> None:
    """Drop the link in a forked child: its connection thread is not copied, so a send would hang."""
    global _link
    _link = None


system.at_fork(after_in_child=_forget_link_after_fork)
