"""Jobs that keep coming, with notifications as a process throttles them, on a clock that is moved by hand."""

from __future__ import annotations

import math
from statistics import median

import pytest

from django_backwave.core.driver import streams
from django_backwave.core.protocol import Claim, Scan
from django_backwave.store.database import notify
from tests.core.job_arrivals import ArrivalSimulation


def test_stream_thresholds_match_the_notification_throttle():
    assert (streams.MIN_STREAM_JOBS, streams.STREAK_END_SECONDS) == (
        notify.BURST_SIZE,
        2 * notify.THROTTLE_INTERVAL_SECONDS,
    )


@pytest.mark.parametrize("every", [0.001, 0.005])
def test_steady_stream_is_claimed_without_waiting_for_notifications(every):
    """With one every 25 ms, the median would be more than 12."""
    worker = ArrivalSimulation()
    worker.come(500, every=every)
    worker.run(500 * every + 0.1)

    assert len(worker.waits) == 500
    assert median(worker.waits) <= 2 * worker.trip + every / 2
    assert worker.sent[Claim] <= 2.2 * 500, "one for the job, and one along with its report"
    assert worker.sent[Scan] <= 15 * 500 * every


@pytest.mark.parametrize("jobs", [1, streams.MIN_STREAM_JOBS - 1])
def test_a_few_jobs_cost_no_empty_claim(jobs):
    worker = ArrivalSimulation()
    worker.come(jobs, every=0.01)
    worker.run(1.0)

    assert (len(worker.waits), worker.sent[Claim]) == (jobs, jobs)


def test_a_stream_that_has_ended_costs_a_few_claims():
    worker = ArrivalSimulation(trip=0.0001)
    worker.come(100, every=0.001)
    worker.run(0.1)
    worker.sent.clear()
    worker.run(10.0)

    assert 1 <= worker.sent[Claim] <= 8
    assert len(worker.waits) == 100


def test_without_notifications_only_scans_lead_to_claims():
    """On SQLite each claim would take the lock from the application."""
    worker = ArrivalSimulation(notifies=False)
    worker.come(500, every=0.001)
    worker.bench.woken()
    worker.run(0.5)

    assert len(worker.waits) > 400
    assert worker.sent[Claim] <= worker.sent[Scan] + math.ceil(500 / worker.bench.options.concurrency)


def test_pausing_a_queue_stops_its_stream_claims():
    worker = ArrivalSimulation()
    worker.come(200, every=0.001)
    worker.run(0.1)
    worker.bench.paused("mail")
    worker.sent.clear()
    worker.run(0.2)

    assert worker.sent[Claim] <= 1, "the one that was under way"
