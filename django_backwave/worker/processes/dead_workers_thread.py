"""Ends dead workers' leases in a thread, so that an unresponsive database delays no restart or stop."""

import queue
import threading
from collections.abc import Callable, Container
from functools import partial
from uuid import UUID

from django_backwave import shards
from django_backwave.worker import clock
from django_backwave.worker.processes.dead_workers import FIRST_RECHECK_SECONDS, DeadWorkers

#: How often ``wait`` checks whether the thread has finished ending the leases, if the database is slow.
CHECK_INTERVAL_SECONDS = 0.05


class DeadWorkersThread:
    """Runs the ``DeadWorkers`` of one database in a background thread. Only the waits block."""

    def __init__(self, dead_workers: DeadWorkers, shard: str | None) -> None:
        self._dead_workers, self._shard = dead_workers, shard
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._holds_no_lease: dict[str, bool] = {}
        self._unsettled: set[str] = set()  # the dead workers whose leases have not been ended even once
        self._thread = threading.Thread(target=self._run, name="backwave-dead-workers", daemon=True)
        self._thread.start()

    def add(
        self, name: str, now: float, *, ordered: bool, cut_off: Container[UUID] = (), death: str = ""
    ) -> None:
        """Queue a dead worker, so that the thread ends its leases."""
        self._holds_no_lease.pop(name, None)
        self._unsettled.add(name)
        self._calls.put(
            partial(self._dead_workers.add, name, now, ordered=ordered, cut_off=cut_off, death=death)
        )

    def holds_no_lease(self, name: str) -> bool:
        """Return whether the last check found that this worker holds no lease, and queue another check.

        This never blocks. It returns False until the background thread has made a check.
        """
        if self._calls.empty():
            self._calls.put(partial(self._check_leases, name))
        return self._holds_no_lease.pop(name, False)

    def probe_database(self) -> None:
        """Queue a test of whether the database responds. If it does, ``wait`` may use its later deadline."""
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
        while self._is_still_ending_leases() and clock.monotonic() < if_database_answers:
            self._thread.join(CHECK_INTERVAL_SECONDS)
        return sorted(self._unsettled)

    def wait_for_reports(self, is_time_over: Callable[[], bool]) -> None:
        """Wait for the log lines and signals about the leases that were ended. Call this after ``wait``."""
        self._dead_workers.wait_for_reports(is_time_over)

    def _is_still_ending_leases(self) -> bool:
        return bool(self._unsettled) and self._thread.is_alive() and self._dead_workers.is_database_responding

    def _check_leases(self, name: str) -> None:
        self._holds_no_lease[name] = self._dead_workers.holds_no_lease(name)

    def _run(self) -> None:
        with shards.in_database(self._shard):  # signal receivers expect the current shard to be set
            while (call := self._next_call()) is not None:
                call()
                self._unsettled.difference_update(self._dead_workers.end_due_leases(clock.monotonic()))
            self._unsettled.difference_update(self._dead_workers.end_all_leases(clock.monotonic()))

    def _next_call(self) -> Callable[[], object] | None:
        try:
            return self._calls.get(timeout=FIRST_RECHECK_SECONDS if self._dead_workers.has_any else None)
        except queue.Empty:
            return lambda: None
