"""A worker believes a notification that says that none is left out, and looks for itself after any other."""

import pytest

from django_backwave.core.driver.dispatch import add_lanes_prefix
from django_backwave.core.driver.scan_timer import FIRST_WAIT_SECONDS
from django_backwave.core.outcome import Snoozed
from django_backwave.core.protocol import Claim, Scan, Start
from tests.core.driver_harness import commands_of_kind
from tests.core.job_arrivals import ArrivalSimulation

POLL = 60.0


@pytest.fixture
def idle_worker():
    """A worker that has been idle for long, and whose next scan is far away."""
    made = ArrivalSimulation()
    made.run(3 * POLL)
    while made.bench.driver._scan_timer.next_at < made.bench.now + POLL / 2:
        made.run(1.0)
    made.sent.clear()
    return made


def notify_and_run_one_job(worker, *, outcome=None, **news):
    worker.bench.woken("mail", **news)
    [start] = commands_of_kind(worker.bench.claimed(1), Start)
    worker.bench.finished(start.job, outcome=outcome)
    worker.run(4 * FIRST_WAIT_SECONDS)


def test_individually_notified_jobs_are_claimed_without_a_scan(idle_worker):
    idle_worker.come(20, every=1.0)
    idle_worker.run(21.0)

    assert (len(idle_worker.waits), idle_worker.sent[Claim], idle_worker.sent[Scan]) == (20, 20, 0)


def test_a_worker_that_loses_the_job_to_another_does_not_scan(idle_worker):
    idle_worker.bench.woken("mail", more=False)
    idle_worker.run(5.0)

    assert (idle_worker.sent[Claim], idle_worker.sent[Scan]) == (1, 0)


def test_polling_finds_a_job_that_had_no_notification(idle_worker):
    notify_and_run_one_job(idle_worker, more=False)
    idle_worker.notifies = False
    idle_worker.come(1, every=1.0)
    idle_worker.run(1.25 * POLL)

    assert len(idle_worker.waits) == 1
    assert not idle_worker.bench.driver._scan_timer.trusts_notifications


@pytest.mark.parametrize("news", [{"more": True}, {"more": False, "outcome": Snoozed(0.1)}], ids=str)
def test_worker_scans_soon_after_a_throttled_notification_or_a_snooze(idle_worker, news):
    notify_and_run_one_job(idle_worker, **news)

    assert idle_worker.sent[Scan]


def test_burst_triggers_a_scan_despite_another_queues_unthrottled_notification(idle_worker):
    idle_worker.bench.woken("mail", more=True)
    idle_worker.bench.woken("reports", more=False)
    idle_worker.run(4 * FIRST_WAIT_SECONDS)

    assert idle_worker.sent[Scan]


def test_a_limited_job_is_claimed_from_its_lane_at_once(idle_worker):
    [claim] = idle_worker.bench.woken("mail", "smtp/", more=False)

    assert (claim.queue, claim.more_queues) == (add_lanes_prefix("mail"), ())


def test_lane_notification_for_a_paused_queue_triggers_no_claim(idle_worker):
    idle_worker.bench.paused("mail")

    assert not commands_of_kind(idle_worker.bench.woken("mail", "smtp/", more=False), Claim)
