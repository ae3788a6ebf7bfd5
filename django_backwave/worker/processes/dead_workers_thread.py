"""Settles dead workers in a thread, so that a silent database delays no restart and no stop."""

import queue
import threading
from collections.abc import Callable
from functools import partial

from django_backwave import shards
from django_backwave.worker import clock
from django_backwave.worker.processes.dead_workers import WAIT_FIRST, DeadWorkers

#: Seconds between two checks of whether a slow hand-back has finished.
CHECK_EVERY = 0.05


class Apart:
    """Stands before the ``DeadWorkers`` of one database. Only ``wait`` waits for that."""

    def __init__(self, dead_workers: DeadWorkers, shard: str | None) -> None:
        self._dead_workers, self._shard = dead_workers, shard
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lost: dict[str, bool] = {}
        self._unsettled: set[str] = set()  # the dead workers whose leases have not been ended even once
        self._thread = threading.Thread(target=self._run, name="backwave-dead-workers", daemon=True)
        self._thread.start()

    def add(self, name: str, now: float, *, ordered: bool) -> None:
        """Take charge of what a worker of this name has left."""
        self._lost.pop(name, None)
        self._unsettled.add(name)
        self._calls.put(partial(self._dead_workers.add, name, now, ordered=ordered))

    def is_lost(self, name: str) -> bool:
        """Return the answer to the last such question, and ask again."""
        if self._calls.empty():
            self._calls.put(partial(self._ask, name))
        return self._lost.pop(name, False)

    def probe_database(self) -> None:
        """Have the thread find out whether the database answers, which decides how long ``wait`` waits."""
        self._calls.put(self._dead_workers.probe_database)

    def finish(self) -> None:
        """Have the thread settle what is there, once, and end."""
        self._calls.put(None)

    def wait(self, *, until: float, if_database_answers: float) -> list[str]:
        """Wait for that end, and return the names of the workers that were not settled.

        While there are any, and the database is only slow, wait on until ``if_database_answers``.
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
        with shards.in_database(self._shard):  # for the receivers of signals
            while (call := self._next()) is not None:
                call()
                self._unsettled.difference_update(self._dead_workers.settle(clock.monotonic()))
            self._unsettled.difference_update(self._dead_workers.settle_all(clock.monotonic()))

    def _next(self) -> Callable[[], object] | None:
        try:
            return self._calls.get(timeout=WAIT_FIRST if self._dead_workers.has_any else None)
        except queue.Empty:
            return lambda: None
