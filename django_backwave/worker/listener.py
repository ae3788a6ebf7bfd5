"""Listens for PostgreSQL's notifications, and wakes the poller.

It only saves time, because the poller scans for due jobs anyway. So no error here ends the worker.
"""

import selectors
import socket

from django.db import connections

from django_backwave.core.driver.holding import NEVER
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import one_line
from django_backwave.store.database.notify import Subscription, alias_to_listen, cannot_listen
from django_backwave.worker import clock
from django_backwave.worker.database import outages, patience
from django_backwave.worker.database.connections import drop_connection, is_old
from django_backwave.worker.database.replacing import replace
from django_backwave.worker.database.sessions import own_connection, route_of
from django_backwave.worker.runtime import Runtime
from django_backwave.worker.watched import Watched

logger = get_logger("worker")

#: Seconds of silence after which the server is asked whether it is still there, and then has to answer.
ASK_AFTER, ANSWER_IN = 15.0, 10.0

#: Seconds between two checks whether to replace the connection: after a switch-over, the old primary still
#: answers, but sends no notifications.
LOOK_EVERY = 1.0

#: The first and the longest wait, in seconds, before connecting again. It doubles each time.
RETRY_FIRST, RETRY_CAP = 0.5, 30.0


def listening_alias(using: str) -> str | None:
    """Return the alias on which to listen for new jobs in ``using``, or None if the worker only polls."""
    alias = alias_to_listen(using)
    if alias is None:
        return None
    reason = cannot_listen(alias)
    if reason is not None:
        logger.warning("action=notify_unavailable database=%s error=%s: the worker polls", alias, reason)
        return None
    return alias


class Listener(Watched):
    """Listens on a connection of its own until the worker has exited. ``run`` is the body of its thread."""

    def __init__(self, runtime: Runtime, alias: str) -> None:
        super().__init__("listener")
        self._runtime = runtime
        self._alias = alias
        self._silent = False  # it is not listening, and has logged that
        self._failures = 0
        self._listens_since: float | None = None
        self.round_at = NEVER  # the watchdog only has to time LISTEN: all other waits have a time-out
        self._wake_reader, self._wake_writer = socket.socketpair()  # closing the writer ends a wait

    def stop(self) -> None:
        """Make ``run`` return."""
        self._wake_writer.close()

    def run(self) -> None:
        """Listen until the worker has ended, and connect again as often as it takes."""
        with (
            self._wake_reader,
            patience.of(patience.NONE),
        ):  # jobs need connections more than the listener does
            while not self._runtime.exited.is_set():
                began = clock.monotonic()
                try:
                    if route_of(self._alias).pooled:
                        self._only_poll()
                        return
                    if connections[self._alias].connection is None:
                        own_connection(self._alias, lease=self._runtime.options.lease)
                    else:
                        replace(self._alias)
                    self._listen()
                except Exception as error:
                    drop_connection(self._alias)
                    self._wait_to_retry(error, began)
            drop_connection(self._alias)

    def _only_poll(self) -> None:
        """Wait for the worker's end: a pooler would hand a session that listens to its other clients."""
        logger.warning(
            "action=notify_unavailable worker=%s database=%s error=pooler: the worker only polls. Set "
            'BACKWAVE["NOTIFY"] to an alias that leads past the pooler, or to False',
            self._runtime.name,
            self._alias,
        )
        self._runtime.exited.wait()

    def _listen(self) -> None:
        """Listen until the worker has ended, or it is time for another connection."""
        self.connection, self.round_at = connections[self._alias], clock.monotonic()
        try:
            subscription = Subscription(self._alias)
        finally:
            self.round_at = NEVER
        if self._silent:
            logger.info("action=notify_back worker=%s database=%s", self._runtime.name, self._alias)
        self._silent = False
        self._listens_since = quiet_since = clock.monotonic()
        self._runtime.wake(None)  # notifications may have been missed until now
        with selectors.DefaultSelector() as selector:
            selector.register(subscription, selectors.EVENT_READ)
            selector.register(self._wake_reader, selectors.EVENT_READ)
            while not self._runtime.exited.is_set() and (subscription.asked or not is_old(self.connection)):
                left = quiet_since + (ANSWER_IN if subscription.asked else ASK_AFTER) - clock.monotonic()
                if selector.select(min(left, LOOK_EVERY)):
                    for queue, lane, more in subscription.news():
                        self._runtime.wake(queue or None, lane, more=more)
                elif left > LOOK_EVERY:
                    continue
                elif subscription.asked:
                    raise TimeoutError(f"the server has not answered for {ANSWER_IN:g} seconds")
                else:
                    subscription.ask()
                quiet_since = clock.monotonic()

    def _wait_to_retry(self, error: Exception, began: float) -> None:
        """Log once that the worker only polls, and wait before the next try."""
        if not self._silent:
            outages.met(error, self._alias)
            logger.warning(
                "action=notify_unavailable worker=%s database=%s error=%s: %s: the worker only polls for now",
                self._runtime.name,
                self._alias,
                type(error).__name__,
                one_line(error),
            )
        self._silent = True
        since, self._listens_since = self._listens_since, None
        if since is not None and clock.monotonic() - since >= RETRY_CAP:
            self._failures = 0  # only a connection that has lasted resets the back-off
        wait = min(RETRY_CAP, RETRY_FIRST * 2.0 ** min(self._failures, 32))
        self._failures += 1
        outages.back_off(wait * (0.5 + 0.5 * clock.random()), since=began, exited=self._runtime.exited)
