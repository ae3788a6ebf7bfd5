"""What an add-on can do in a worker. ``django_backwave/add_ons.py`` lists the subclasses."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django_backwave.store.maintenance.sweep_precheck import Finder
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime
from django_backwave.worker.watched import Watched


class Swept(NamedTuple):
    """Whether a sweep has made jobs due, and whether it has left work."""

    woke: bool = False
    more: bool = False


class AddOn:
    """One add-on's part in one worker. Each method does nothing by default."""

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        """Build everything, and start nothing."""
        self.runtime = runtime
        #: The worker runs each in a thread of its own, and ends if one returns before ``runtime.exited``.
        self.threads: list[Watched] = []
        #: If set, ``sweep`` is only called when this finds a row. The worker asks for all in one statement.
        self.sweeps_for: Finder | None = None

    # In the main thread.

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the worker's whole run."""
        yield

    def start(self) -> None:
        """Called when the worker is ready, before its threads start."""

    def watch(self) -> None:
        """Called several times a second. It must not block."""

    def stop(self) -> None:
        """Called when ``runtime.exited`` is set, before the worker waits for its threads."""

    def close(self) -> None:
        """Called when the threads have ended."""

    # In the poller's thread, on its connection. No job is claimed meanwhile, so do one bounded slice. An
    # error fails the whole chore, also the parts of later add-ons, and the poller tries it again.

    def sweep(self) -> Swept:
        """Do work that makes jobs due. It is called every few seconds, and before each scan of a drain.

        While there is ``more``, it is called again at once, and a drain doesn't end.
        """
        return Swept()

    def prune(self) -> bool:
        """Delete old rows, every few minutes. Return whether there may be more."""
        return False

    # In the heartbeat's thread.

    def closed_queues(self) -> set[str]:
        """Return the queues from which the worker must not claim now."""
        return set()

    def announced(self) -> dict[str, Any]:
        """Return arguments for ``announce()``. The worker's row is written at once if their names change."""
        return {}
