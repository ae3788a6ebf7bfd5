"""Ends dead workers' leases in a thread, so that an unresponsive database delays no restart or stop."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from django_backwave import shards
from django_backwave.worker import clock
from django_backwave.worker.processes.dead_workers import WAIT_FIRST, DeadWorkers

#: How often ``wait`` checks whether a slow hand-back has finished.
CHECK_EVERY = 0.05


class Apart:
    """Runs the ``DeadWorkers`` of one database in a background thread. Only ``wait`` blocks."""

    def __init__(self, dead_workers: DeadWorkers, shard: str | None) -> None:
        self._dead_workers, self._shard = dead_workers, shard
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lost: dict[str, bool] = {}
        self._unsettled: set[str] = set()  # the dead workers whose leases have not been ended even once
        self._thread = threading.Thread(target=self._run, name="backwave-dead-workers", daemon=True)
        self._thread.start()

    def add(self, name: str, now: float, *, ordered: bool) -> None:
        """Queue a dead worker, so that the thread ends its leases."""
        self._lost.pop(name, None)
        self._unsettled.add(name)
        self._calls.put(partial(self._dead_workers.add, name, now, ordered=ordered))

    def is_lost(self, name: str) -> bool:
        """Return the result of the previous check for this worker, or False, and queue a new check."""
        if self._calls.empty():
            self._calls.put(partial(self._ask, name))
        return self._lost.pop(name, False)

    def probe_database(self) -> None:
        """Queue a test of whether the database responds. The result decides how long ``wait`` waits."""
        self._calls.put(self._dead_workers.probe_database)

    def finish(self) -> None:
        """Make the thread end the leases of all dead workers one last time, and then exit."""
        self._calls.put(None)

    def wait(self, *, until: float, if_database_answers: float) -> list[str]:
        """Wait for the thread to exit, and return the names of the workers whose leases were not ended.

        The deadline is ``until``. It is extended to ``if_database_answers`` while leases remain and the
        database is slow but responding.
        """
        self._thread.join(max(0.0, until - clock.monotonic()))
        while self._is_settling_slowly() and clock.monotonic() < if_database_answers:
            self._thread.join(CHECK_EVERY)
        return sorted(self._unsettled)

    def _is_settling_slowly(self) -> bool:
        return bool(self._unsettled) and self._thread.is_alive() and self._dead_workers.database_answers

    def _ask(self, name: str) -> None:
        self._lost[name] = self._dead_workers.is_lost(name)

    def _run(self) -> None:
        with shards.in_database(self._shard):  # signal receivers expect the current shard to be set
            while (call := self._next()) is not None:
                call()
                self._unsettled.difference_update(self._dead_workers.settle(clock.monotonic()))
            self._unsettled.difference_update(self._dead_workers.settle_all(clock.monotonic()))

    def _next(self) -> Callable[[], object] | None:
        try:
            return self._calls.get(timeout=WAIT_FIRST if self._dead_workers.has_any else None)
        except queue.Empty:
            return lambda: None
