"""Which lapsed leases the driver keeps for a late renewal, and what becomes of their reports meanwhile."""

import pytest

from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.protocol import (
    ExtendLease,
    Finished,
    InterruptHandler,
    Renewal,
    Settle,
    Settled,
    SettleVerdict,
    StopHandler,
    StopReason,
)
from tests.core.driver_harness import DriverHarness, commands_of_kind, make_report

LEASE = 60


@pytest.fixture
def bench():
    return DriverHarness(lease=LEASE)


def stay_awake(bench, seconds):
    """Let time pass as in a worker whose main thread runs, and return the commands."""
    return [command for _ in range(seconds) for command in bench.tick(1)]


def is_lost(bench, job, commands):
    told = StopHandler(job.key, StopReason.LEASE_LOST) in commands
    assert told is (job.key not in bench.driver.attempts_to_renew())
    return told


def refuse_report(bench, job):
    """Answer the settle under way with STALE, and return whether the driver keeps the report."""
    bench.settled(**{f"job_{job.job_id.int}": SettleVerdict.STALE})
    return not bench.driver.final_verdicts(Settled(bench.now, {job.key: SettleVerdict.STALE}))


def test_worker_that_kept_trying_renews_its_lapsed_lease(bench):
    [job] = bench.running()
    stay_awake(bench, LEASE + 15)

    assert not is_lost(bench, job, bench.renewed({job: Renewal.LAPSED}))
    assert ExtendLease(job.key, bench.now + LEASE) in bench.renewed({job: Renewal.RENEWED}, late=True)


@pytest.mark.parametrize(
    ("awake", "frozen"), [(0, 61), (55, 10), (70, 10)], ids=["throughout", "at its end", "after its end"]
)
def test_worker_that_was_frozen_past_its_lease_loses_it(bench, awake, frozen):
    [job] = bench.running()
    stay_awake(bench, awake)
    bench.tick(frozen)
    stay_awake(bench, 30)

    assert is_lost(bench, job, bench.renewed({job: Renewal.LAPSED}))


def test_freeze_that_ended_before_the_lease_did_costs_nothing(bench):
    [job] = bench.running()
    bench.tick(46)
    stay_awake(bench, 30)

    assert not is_lost(bench, job, bench.renewed({job: Renewal.LAPSED}))


def test_freeze_just_before_the_late_renewal_loses_the_lease(bench):
    [job] = bench.running()
    stay_awake(bench, LEASE)
    bench.renewed({job: Renewal.LAPSED})
    bench.now += 30

    assert is_lost(bench, job, bench.renewed({job: Renewal.RENEWED}, late=True))


def test_lease_that_has_lapsed_only_by_the_databases_clock_is_lost(bench):
    """The worker's machine may have been suspended, which its own clock doesn't show."""
    [job] = bench.running()
    stay_awake(bench, 5)

    assert is_lost(bench, job, bench.renewed({job: Renewal.LAPSED}))


def test_async_handler_is_interrupted_at_each_lapse(bench):
    [job] = bench.running()

    for _ in range(2):
        assert commands_of_kind(stay_awake(bench, LEASE), InterruptHandler) == [InterruptHandler(job.key)]
        bench.renewed({job: Renewal.RENEWED}, late=True)


def test_stale_report_is_sent_again_until_a_sweep_has_ended_its_lease(bench):
    [job] = bench.running()
    stay_awake(bench, LEASE)
    bench.finished(job)

    assert refuse_report(bench, job)
    bench.renewed({job: Renewal.LOST})
    assert [report.job for report in bench.until(Settle, within=1).reports] == [job]
    assert not refuse_report(bench, job)


def test_report_that_was_refused_just_before_the_late_renewal_is_sent_once_more(bench):
    [job] = bench.running()
    stay_awake(bench, LEASE)
    bench.finished(job)
    bench.renewed({job: Renewal.RENEWED}, late=True)

    assert refuse_report(bench, job)
    bench.until(Settle, within=1)
    assert not refuse_report(bench, job)


def test_stale_report_of_a_frozen_worker_is_dropped(bench):
    [job] = bench.running()
    bench.tick(LEASE)
    bench.finished(job)

    assert not refuse_report(bench, job)


def test_stale_report_of_an_attempt_that_has_given_up_is_dropped(bench):
    [job] = bench.running()
    stay_awake(bench, LEASE)
    bench.feed(Finished(bench.now, [make_report(job)._replace(has_given_up=True)]))

    assert not refuse_report(bench, job)


@pytest.mark.parametrize("has_looked", [False, True])
def test_renewal_restores_a_lapsed_lease_only_if_nobody_has_seen_it_lost(has_looked):
    switch = StopSwitch(lease_ends=10.0, clock=lambda: 20.0)
    if has_looked:
        assert switch.reason is StopReason.LEASE_LOST

    switch.extend_lease(80.0)

    assert switch.lease_lost is has_looked
