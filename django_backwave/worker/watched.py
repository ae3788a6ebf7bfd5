"""The base class for the worker's threads that the watchdog monitors."""

from typing import Any

from django_backwave.worker import clock


class Watched:
    """A thread that the watchdog checks for hangs. The thread updates ``round_at`` and ``connection``."""

    def __init__(self, name: str) -> None:
        self.name = name
        # When the thread last made progress, or when its planned sleep will end.
        self.round_at = clock.monotonic()
        # The thread's database connection. The watchdog shuts it down if the thread hangs.
        self.connection: Any = None

    def run(self) -> None:
        """Do the thread's work until the worker has exited."""
        raise NotImplementedError
