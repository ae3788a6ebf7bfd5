"""Simulates jobs that keep arriving at one driver."""

from __future__ import annotations

from collections import Counter

from django_backwave.core.protocol import Claim, Scan, Settle, Start
from django_backwave.store.database import notify
from tests.core.driver_harness import DriverHarness, commands_of_kind


class ArrivalSimulation:
    """An idle worker, a database that answers after ``trip`` seconds, and handlers that take no time."""

    def __init__(self, *, trip: float = 0.002, notifies: bool = True) -> None:
        self.bench, self.trip, self.notifies = DriverHarness(poll=60.0), trip, notifies
        self.sent = Counter[type]()
        self.waits: list[float] = []
        self._ready: list[float] = []
        self._coming: list[float] = []
        self._throttle = notify.Throttle(lambda: self._ready[-1])
        self.run(1.0)
        self.sent.clear()

    def come(self, jobs: int, *, every: float) -> None:
        """Have jobs enqueued from now on."""
        self._coming = [self.bench.now + every * number for number in range(jobs)]

    def run(self, seconds: float) -> None:
        """Do what a worker's poller does."""
        bench, end = self.bench, self.bench.now + seconds
        while bench.now < end:
            while self._coming and self._coming[0] <= bench.now:
                self._ready.append(self._coming.pop(0))
                if self.notifies and self._throttle.try_acquire("default", "mail"):
                    bench.woken("mail", more=self._throttle.is_near_limit("default", "mail"))
            if bench.open:
                self._answer()
            else:
                until = min(end, bench.driver.next_wake_time(bench.now), *self._coming[:1])
                bench.tick(max(1e-6, until - bench.now))

    def _answer(self) -> None:
        bench, command, sent_at = self.bench, self.bench.open[0], self.bench.now
        self.sent[type(command)] += 1
        bench.now += self.trip
        if isinstance(command, Claim):
            taken, self._ready = self._ready[: command.limit], self._ready[command.limit :]
            self.waits += [bench.now - at for at in taken]
            if starts := commands_of_kind(bench.claimed(len(taken), took=bench.now - sent_at), Start):
                bench.finished(*(start.job for start in starts))
        elif isinstance(command, Scan):
            bench.scanned(**({"mail": 0.0} if self._ready else {}))
        elif isinstance(command, Settle):
            bench.now = (
                sent_at if commands_of_kind(bench.open, Claim) else bench.now
            )  # they share the round trip
            bench.settled()
        else:
            bench.swept(command)
