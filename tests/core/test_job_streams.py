"""Jobs that keep coming, with notifications as a process throttles them, on a clock that is moved by hand."""

from __future__ import annotations

import math
from collections import Counter
from statistics import median

import pytest

from django_backwave.core.driver import streams
from django_backwave.core.protocol import Claim, Scan, Settle, Start
from django_backwave.store.database import notify
from tests.core.driver_harness import Bench, of_kind


class Arrivals:
    """An idle worker, a database that answers after ``trip`` seconds, and handlers that take no time."""

    def __init__(self, *, trip: float = 0.002, notifies: bool = True) -> None:
        self.bench, self.trip, self.notifies = Bench(poll=60.0), trip, notifies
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
                if self.notifies and self._throttle.permits("default", "mail"):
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
            if starts := of_kind(bench.claimed(len(taken), took=bench.now - sent_at), Start):
                bench.finished(*(start.job for start in starts))
        elif isinstance(command, Scan):
            bench.scanned(**({"mail": 0.0} if self._ready else {}))
        elif isinstance(command, Settle):
            bench.now = sent_at if of_kind(bench.open, Claim) else bench.now  # they share the round trip
            bench.settled()
        else:
            bench.swept(command)


def test_a_stream_begins_where_notifications_are_left_out():
    assert (streams.MIN_STREAM_JOBS, streams.STREAK_END_SECONDS) == (
        notify.BURST_SIZE,
        2 * notify.THROTTLE_INTERVAL_SECONDS,
    )


@pytest.mark.parametrize("every", [0.001, 0.005])
def test_a_job_of_a_stream_waits_for_no_notification(every):
    """With one every 25 ms, the median would be more than 12."""
    worker = Arrivals()
    worker.come(500, every=every)
    worker.run(500 * every + 0.1)

    assert len(worker.waits) == 500
    assert median(worker.waits) <= 2 * worker.trip + every / 2
    assert worker.sent[Claim] <= 2.2 * 500, "one for the job, and one along with its report"
    assert worker.sent[Scan] <= 15 * 500 * every


@pytest.mark.parametrize("jobs", [1, streams.MIN_STREAM_JOBS - 1])
def test_a_few_jobs_cost_no_empty_claim(jobs):
    worker = Arrivals()
    worker.come(jobs, every=0.01)
    worker.run(1.0)

    assert (len(worker.waits), worker.sent[Claim]) == (jobs, jobs)


def test_a_stream_that_has_ended_costs_a_few_claims():
    worker = Arrivals(trip=0.0001)
    worker.come(100, every=0.001)
    worker.run(0.1)
    worker.sent.clear()
    worker.run(10.0)

    assert 1 <= worker.sent[Claim] <= 8
    assert len(worker.waits) == 100


def test_without_notifications_only_scans_lead_to_claims():
    """On SQLite each claim would take the lock from the application."""
    worker = Arrivals(notifies=False)
    worker.come(500, every=0.001)
    worker.bench.woken()
    worker.run(0.5)

    assert len(worker.waits) > 400
    assert worker.sent[Claim] <= worker.sent[Scan] + math.ceil(500 / worker.bench.options.concurrency)


def test_a_paused_stream_is_left_alone():
    worker = Arrivals()
    worker.come(200, every=0.001)
    worker.run(0.1)
    worker.bench.paused("mail")
    worker.sent.clear()
    worker.run(0.2)

    assert worker.sent[Claim] <= 1, "the one that was under way"
