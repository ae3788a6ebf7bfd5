"""The watch: how soon work goes on while a fault closes nothing, and after it.

Such a fault lasts until work has gone on. So what only the fault's end would set free is always too late,
and the bound can be generous.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial

from django.db import Error, connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.stress.chaos.process_fleet import Worker
from tests.support.processes import WAIT_TIMEOUT

#: Seconds in which work must go on if the machine has a core for each process. A lease and a sweep take six.
SOON = 20.0


def recovery_timeout() -> float:
    """Return the seconds in which work must go on: the more, the more processes wait for a core."""
    return min(WAIT_TIMEOUT, SOON * max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1)))


class RecoveryMonitor:
    """``delays``: the most seconds that work took to go on, by occasion; ``complaints``: where it didn't."""

    def __init__(self, wait: Callable[[float], None]) -> None:
        self.delays: dict[str, float] = {}
        self.complaints: list[str] = []
        self._wait = wait

    def others_take_over(self, occasion: str, worker: Worker) -> None:
        """Wait until a silent worker has lost its jobs, and another has sold from the row that it held."""
        began = time.monotonic()
        names = f":({'|'.join(map(str, worker.known))}):"
        held = Job.objects.filter(state=JobState.RUNNING.value, worker__regex=names)
        if self._until(occasion, began, lambda: not held.exists(), f"{worker} still has jobs"):
            self._a_sale(occasion, began)

    def all_work(self, occasion: str, workers: list[Worker], jobs: int = 1) -> None:
        """Wait until each of these workers has done so many jobs, and somebody has sold."""
        began = time.monotonic()
        for worker, goal in [(worker, worker.successes() + jobs) for worker in workers]:
            if not self._until(
                occasion, began, partial(_has_completed_jobs, worker, goal), f"{worker} is starved"
            ):
                return
        self._a_sale(occasion, began)

    def _until(self, occasion: str, began: float, condition: Callable[[], object], otherwise: str) -> bool:
        """Wait for a condition, and say whether it came in time."""
        while True:
            seconds = time.monotonic() - began  # before the look, which may be slow itself
            if _evaluate_condition(condition):
                return True
            if seconds > recovery_timeout():
                self.complaints.append(f"{occasion}: after {seconds:.0f} seconds, {otherwise}")
                return False
            self._wait(0.1)

    def _a_sale(self, occasion: str, began: float) -> None:
        from tests.stress.chaos.models import Stock  # the run of orders imports this module, and has no stock

        seen: set[int] = set()

        def has_changed() -> bool:
            seen.add(Stock.objects.get().sold)
            return len(seen) > 1

        if self._until(occasion, began, has_changed, "no sale has succeeded"):
            self.delays[occasion] = max(time.monotonic() - began, self.delays.get(occasion, 0.0))


def _has_completed_jobs(worker: Worker, jobs: int) -> bool:
    return worker.successes() >= jobs


def _evaluate_condition(condition: Callable[[], object]) -> bool:
    try:
        return bool(condition())
    except Error:  # an earlier fault has ended our connection
        connection.close()
        return False
