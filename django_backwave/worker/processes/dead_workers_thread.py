"""Settles dead workers in a thread, so that a silent database delays no restart and no stop."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from django_backwave import shards
from django_backwave.worker import clock
from django_backwave.worker.processes.dead_workers import WAIT_FIRST, DeadWorkers


class Apart:
    """Stands before the ``DeadWorkers`` of one database. Only ``wait`` waits for that."""

    def __init__(self, dead_workers: DeadWorkers, shard: str | None) -> None:
        self._dead_workers, self._shard = dead_workers, shard
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lost: dict[str, bool] = {}
        self._thread = threading.Thread(target=self._run, name="backwave-dead-workers", daemon=True)
        self._thread.start()

    def add(self, name: str, now: float, *, ordered: bool) -> None:
        """Take charge of what a worker of this name has left."""
        self._lost.pop(name, None)
        self._calls.put(partial(self._dead_workers.add, name, now, ordered=ordered))

    def is_lost(self, name: str) -> bool:
        """Return the answer to the last such question, and ask again."""
        if self._calls.empty():
            self._calls.put(partial(self._ask, name))
        return self._lost.pop(name, False)

    def finish(self) -> None:
        """Have the thread settle what is there, once, and end."""
        self._calls.put(None)

    def wait(self, *, until: float) -> None:
        """Wait for that end."""
        self._thread.join(max(0.0, until - clock.monotonic()))

    def _ask(self, name: str) -> None:
        self._lost[name] = self._dead_workers.is_lost(name)

    def _run(self) -> None:
        with shards.in_database(self._shard):  # for the receivers of signals
            while (call := self._next()) is not None:
                call()
                self._dead_workers.settle(clock.monotonic())
            self._dead_workers.settle_all(clock.monotonic())

    def _next(self) -> Callable[[], object] | None:
        try:
            return self._calls.get(timeout=WAIT_FIRST if self._dead_workers.has_any else None)
        except queue.Empty:
            return lambda: None
