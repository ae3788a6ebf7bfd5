"""Holds the *link* over which this process sends to RabbitMQ. A worker sets it; ``run_jobs()`` fakes it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from django_backwave import system
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.logs import get_logger
from django_backwave.store.database import clock

logger = get_logger("rabbitmq")

#: For each message: None if it was confirmed and routed, or else the error.
type SendResults = list[Exception | None]


class Link:
    """The base class, and the link of a process without a broker. ``rabbit/link.py`` has the real one.

    This link counts as unavailable only after a message has needed it, because a project may have its own
    queue named ``messages``.
    """

    def __init__(self, changed: Callable[[], None] = lambda: None) -> None:
        self._changed = changed
        self.away_since: float | None = None  # by the monotonic clock

    def open(self, *, wait: float = 0.0) -> None:
        """Begin to connect, and wait up to ``wait`` seconds for the result of the first try."""

    def close(self) -> None:
        """End the connection."""

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> SendResults:
        """Send messages, and wait ``within`` seconds for confirms. ``waits`` may raise to end the wait."""
        error = BrokerUnavailable("BACKWAVE['RABBITMQ'] is not set in this worker")
        if self.away_since is None:
            self._mark_unavailable(error)
        return [error] * len(messages)

    def _mark_unavailable(self, error: BaseException) -> None:
        logger.warning("action=link_away error=%s: messages wait, and other jobs continue", error)
        self.away_since = self.away_since or clock.monotonic()
        self._changed()


_link: Link | None = None


def current() -> Link:
    """Return this process's link."""
    return _link or Link()


@contextmanager
def use_link(link: Link) -> Iterator[None]:
    """Make a link the current one, and close it afterwards."""
    global _link
    before, _link = _link, link
    try:
        yield
    finally:
        _link = before
        link.close()


def _forget_link_after_fork() -> None:
    """A forked child inherits the link but not the link's thread, and would wait for that thread in vain."""
    global _link
    _link = None


system.at_fork(after_in_child=_forget_link_after_fork)
