"""The queue through which other threads pass events and commands to the poller."""

import queue
import threading
from collections import deque

from django_backwave.core.protocol import Event, Finished, Report, StoreCommand, Tick
from django_backwave.worker import clock


class PollerQueue:
    """Holds the events that wait to be fed to the driver, and the commands that wait to be executed.

    Thread-safe. Only the poller removes items from ``commands``.
    """

    def __init__(self) -> None:
        self.commands: deque[StoreCommand] = deque()
        self.poller: threading.Thread | None = None
        self._events: queue.SimpleQueue[Event | Report] = queue.SimpleQueue()

    def put(self, event: Event | Report) -> None:
        """Queue an event, or the report of a handler that has ended, and wake the poller."""
        self._events.put(event)

    def submit(self, command: StoreCommand) -> None:
        """Queue a command for the store, and wake the poller."""
        self.commands.append(command)
        if threading.current_thread() is not self.poller:
            self._events.put(Tick(clock.monotonic()))

    def take_events(self, timeout: float) -> list[Event]:
        """Wait up to ``timeout`` seconds, and return all queued events, or else a ``Tick``.

        All queued reports are combined into one ``Finished`` event. If a thread other than the poller calls
        this, it may consume the event that was meant to wake the poller, so it must ``put`` a ``Tick`` next.
        """
        events: list[Event] = []
        reports: list[Report] = []
        try:
            item = self._events.get(timeout=timeout) if timeout > 0 else self._events.get_nowait()
            while True:
                if isinstance(item, Report):
                    reports.append(item)
                elif not isinstance(item, Tick):
                    events.append(item)
                item = self._events.get_nowait()
        except queue.Empty:
            pass
        now = clock.monotonic()
        if reports:
            events.append(Finished(now, reports))
        return events or [Tick(now)]
