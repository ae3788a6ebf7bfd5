"""What the watchdog needs to know of each thread that talks to the database."""

from typing import Any

from django_backwave.worker import clock


class Watched:
    """A thread that the watchdog checks for hanging. The thread keeps both attributes up to date."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.round_at = clock.monotonic()  # when it last made progress, or when a planned wait ends
        self.connection: Any = None  # the watchdog cuts this if the thread waits on it for too long

    def run(self) -> None:
        """Be the body of the thread, until the worker has exited."""
        raise NotImplementedError
