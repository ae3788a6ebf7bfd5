"""Keeps a waiting thread from taking the connection that the poller or the heartbeat has just lost.

Those two notice a loss only at their next statement. By then a handler could hold the last connection for
hours, and all leases would lapse. So whoever gets a connection during a shortage keeps it only after both
have confirmed that they have theirs.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from django.db import Error, connections

from django_backwave.worker import clock
from django_backwave.worker.database.connections import drop_if_dead

#: Seconds for which a new connection is held without a confirmation, and between two looks for one.
WITHIN, LOOK_EVERY = 1.0, 0.01


class Confirmations:
    """When the worker's poller and heartbeat were asked, and when each last had a connection."""

    def __init__(self, wake: Callable[[], None] = lambda: None) -> None:
        """``wake`` makes both threads begin a round."""
        self._wake = wake
        self._asked_at = self._missed_at = -math.inf
        self._answers: dict[int, float] = {}  # by thread

    def confirm(self) -> bool:
        """Ask both threads, and return whether they have confirmed within a moment."""
        since = self._asked_at = clock.monotonic()
        self._wake()
        while self.confirmed_at() < since:
            if clock.monotonic() - since >= WITHIN:
                self._missed_at = since
                return False
            time.sleep(LOOK_EVERY)
        return True

    def are_missing(self) -> bool:
        """Whether one of the two has failed to confirm, and has had no connection since."""
        return self.confirmed_at() < self._missed_at

    def confirmed_at(self) -> float:
        """Return the latest instant at which both had a connection."""
        return min(list(self._answers.values()), default=math.inf)

    def is_answered_here(self) -> bool:
        """Whether this is one of the two threads."""
        return threading.get_ident() in self._answers

    def answer(self, using: str) -> None:
        """In each round of the two threads: if somebody has asked, test the connection, or open another."""
        thread, now = threading.get_ident(), clock.monotonic()
        if self._answers.setdefault(thread, -math.inf) < self._asked_at:
            drop_if_dead(using)
            with suppress(Error):  # the thread's next statement reports it
                connections[using].ensure_connection()
                self._answers[thread] = now


#: This process's. A runner has one that asks its worker.
current = Confirmations()


@contextmanager
def in_use(confirmations: Confirmations) -> Iterator[None]:
    """Make these the process's confirmations within the block."""
    global current
    before, current = current, confirmations
    try:
        yield
    finally:
        current = before
