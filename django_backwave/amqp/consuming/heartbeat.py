"""Writes a consumer's status row, from a separate thread so that it can report a handler that hangs."""

import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from django.db import DatabaseError, InterfaceError, connections

from django_backwave.amqp.current_link import logger
from django_backwave.store.database.errors import one_line_message
from django_backwave.store.running import heartbeat
from django_backwave.worker import clock

#: How often the consumer's status row is rewritten if nothing has changed.
WRITE_INTERVAL_SECONDS = 10.0

#: How often the thread checks whether the consumed queues have changed. A change is written immediately.
POLL_INTERVAL_SECONDS = 0.2

#: The longest that deleting the row may delay the consumer's exit.
STOP_TIMEOUT_SECONDS = 2.0


class ConsumerStatus(NamedTuple):
    """The status in a consumer's row. ``busy_for`` is the seconds that a handler has run or been blocked."""

    queues: list[str]
    busy_for: float | None
    unacked: int


class ConsumerHeartbeat:
    """Keeps the consumer's row in one database up to date, and deletes it when the consumer stops."""

    def __init__(self, name: str, get_status: Callable[[str], ConsumerStatus], *, using: str) -> None:
        self._name, self._get_status, self._using = name, get_status, using
        self._stopped, self._has_failed = threading.Event(), False
        self.thread = threading.Thread(target=self._run, name="backwave-presence", daemon=True)

    def stop(self) -> None:
        """Stop the thread, which deletes the consumer's row. Wait at most ``STOP_TIMEOUT_SECONDS``."""
        self._stopped.set()
        self.thread.join(STOP_TIMEOUT_SECONDS)

    def _run(self) -> None:
        queues, written_at = list[str](), -math.inf
        while not self._stopped.wait(POLL_INTERVAL_SECONDS):
            status = self._get_status(self._using)
            if status.queues != queues or clock.monotonic() - written_at >= WRITE_INTERVAL_SECONDS:
                queues, written_at = status.queues, clock.monotonic()
                self._write(heartbeat.register_consumer, **status._asdict())
        self._write(heartbeat.unregister_consumer)

    def _write(self, write: Callable[..., None], **values: object) -> None:
        try:
            write(self._name, using=self._using, **values)
            self._has_failed = False
        except (DatabaseError, InterfaceError) as error:
            if not self._has_failed:
                line = "action=consumer_unannounced database=%s error=%s: %s"
                logger.warning(line, self._using, type(error).__name__, one_line_message(error))
            self._has_failed = True
        finally:
            # Close the connection between writes, because a small pool may have only one for the handlers.
            connections[self._using].close()
