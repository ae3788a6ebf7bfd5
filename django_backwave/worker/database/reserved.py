"""Keeps a waiting thread from taking the connection that the poller or the heartbeat has just lost.

The poller and the heartbeat notice a lost connection only at their next statement. By then a handler could
have taken the server's last connection for hours, and all leases would expire. So during a shortage, a thread
keeps a new connection only after both have confirmed that they still have theirs.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from django.db import Error, connections

from django_backwave.worker import clock
from django_backwave.worker.database.connections import drop_if_dead

#: How long a thread with a new connection waits for the poller and the heartbeat to confirm theirs.
CONFIRM_TIMEOUT_SECONDS = 1.0

#: How often that thread checks whether the poller and the heartbeat have confirmed.
CONFIRM_POLL_SECONDS = 0.01


class ConnectionConfirmations:
    """Lets other threads ask the poller and the heartbeat to confirm that each has a working connection."""

    def __init__(self, wake: Callable[[], None] = lambda: None) -> None:
        """``wake`` must wake the poller and the heartbeat, so that they notice a request to confirm."""
        self._wake = wake
        self._asked_at = self._missed_at = -math.inf
        self._answers: dict[int, float] = {}  # the time of the last confirmation, by thread id

    def wait_for_confirmations(self) -> bool:
        """Ask the poller and the heartbeat to test their connections. Return whether both succeed in time."""
        since = self._asked_at = clock.monotonic()
        self._wake()
        while self.confirmed_at() < since:
            if clock.monotonic() - since >= CONFIRM_TIMEOUT_SECONDS:
                self._missed_at = since
                return False
            time.sleep(CONFIRM_POLL_SECONDS)
        return True

    def is_confirmation_overdue(self) -> bool:
        """Whether the poller or the heartbeat has missed a confirmation, and has not confirmed since."""
        return self.confirmed_at() < self._missed_at

    def confirmed_at(self) -> float:
        """Return the last monotonic time as of which the poller and the heartbeat have both confirmed."""
        return min(list(self._answers.values()), default=math.inf)

    def is_poller_or_heartbeat(self) -> bool:
        """Whether the current thread is the poller or the heartbeat."""
        return threading.get_ident() in self._answers

    def confirm_connection_if_asked(self, using: str) -> None:
        """If a confirmation was requested, test this thread's connection, reconnect if needed, and confirm.

        The poller and the heartbeat call this in each iteration of their loops.
        """
        thread, now = threading.get_ident(), clock.monotonic()
        if self._answers.setdefault(thread, -math.inf) < self._asked_at:
            drop_if_dead(using)
            with suppress(Error):  # the thread's next statement reports the error
                connections[using].ensure_connection()
                self._answers[thread] = now


#: The instance for this process. In a runner, it is a subclass that asks the worker.
current = ConnectionConfirmations()


@contextmanager
def override(confirmations: ConnectionConfirmations) -> Iterator[None]:
    """Set ``current`` to the given instance within the block."""
    global current
    before, current = current, confirmations
    try:
        yield
    finally:
        current = before
