"""Settles a shard's dead workers in a thread, so that a silent shard delays no other shard's restarts."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from django_backwave import shards
from django_backwave.worker import clock
from django_backwave.worker.processes.dead_workers import WAIT_FIRST, DeadWorkers

#: Seconds for which a supervisor that ends waits for all shards together.
LAST_WAIT = 10.0


class Apart:
    """Has the methods of ``DeadWorkers``, and none of them waits for the database, except the last."""

    def __init__(self, dead_workers: DeadWorkers, shard: str) -> None:
        self._dead_workers, self._shard = dead_workers, shard
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lost: dict[str, bool] = {}
        self._thread = threading.Thread(target=self._run, name=f"backwave-dead-{shard}", daemon=True)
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

    def settle(self, now: float) -> None:
        """Do nothing: the thread knows what is due."""

    def settle_all(self, now: float) -> None:
        """Settle what is there, once, and end the thread. ``now``: when the supervisor began to end."""
        self._calls.put(None)
        self._thread.join(max(0.0, now + LAST_WAIT - clock.monotonic()))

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
