"""The base class for the worker's threads that the watchdog monitors."""

from typing import Any

from django_backwave.worker import clock


class Watched:
    """A thread that the watchdog checks for hangs. The thread updates ``round_at`` and ``connection``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.round_at = clock.monotonic()  # when the thread last made progress, or its planned wait ends
        self.connection: Any = None  # the watchdog cuts this if the thread waits on it for too long

    def run(self) -> None:
        """Do the thread's work until the worker has exited."""
        raise NotImplementedError
