"""Timeouts by example, without a database: what the driver tells, reports and gives up, and when."""

from __future__ import annotations

import pytest

from django_backwave.core.driver.driver import STOP_GRACE
from django_backwave.core.driver.held_attempts import TIMEOUT_GRACE
from django_backwave.core.outcome import TIMED_OUT_CLASS, Released, TimedOut, timeout_outcome
from django_backwave.core.protocol import (
    AtomicCommitted,
    Claim,
    ClaimAnswered,
    Exit,
    Finished,
    ReleaseUnknown,
    Renewal,
    ReportOverdue,
    ReportStuck,
    Scan,
    Settle,
    SettleVerdict,
    Start,
    StopHandler,
    StopReason,
    TimeoutStarted,
)
from tests.core.driver_harness import DriverHarness, commands_of_kind, make_report, only_command

TIMEOUT = 30.0


def start_jobs(bench, count=1, timeout=TIMEOUT, **changes):
    """Start jobs whose handlers have begun, with a timeout."""
    jobs = bench.running(count, **changes)
    for job in jobs:
        assert commands_of_kind(bench.feed(TimeoutStarted(bench.now, job.key, timeout)), StopHandler) == []
    return jobs


def advance_to_claim(bench):
    """Let time pass until there is a claim under way, and return it."""
    for _ in range(20):
        for command in bench.open:
            if isinstance(command, Claim):
                return command
        if Scan in bench.kinds():
            bench.scanned(mail=0)
        else:
            bench.tick(max(0.0, bench.driver.next_wake_time(bench.now) - bench.now))
    raise AssertionError(f"nothing is claimed: {bench.open}")


def run_until_overdue(bench, count=1):
    """Let jobs run until each is reported for not having stopped."""
    jobs = start_jobs(bench, count)
    bench.tick(TIMEOUT)
    commands = bench.tick(TIMEOUT_GRACE)
    assert len(commands_of_kind(commands, ReportOverdue)) == count
    return jobs


def test_handler_is_asked_to_stop_once_at_its_timeout():
    bench = DriverHarness()
    [job] = start_jobs(bench)

    assert commands_of_kind(bench.tick(TIMEOUT - 0.001), StopHandler) == []
    assert commands_of_kind(bench.tick(0.001), StopHandler) == [StopHandler(job.key, StopReason.TIMEOUT)]
    assert commands_of_kind(bench.tick(1), StopHandler) == []


def test_worker_wakes_at_the_timeout_and_after_the_grace_period():
    bench = DriverHarness(poll=1000.0)
    [job] = start_jobs(bench)
    began_at = bench.now

    assert bench.until(StopHandler, within=60) == StopHandler(job.key, StopReason.TIMEOUT)
    assert bench.now == began_at + TIMEOUT
    bench.until(ReportOverdue, within=60)
    assert bench.now == began_at + TIMEOUT + TIMEOUT_GRACE


def test_database_error_backoff_does_not_delay_a_timeout():
    bench = DriverHarness()
    [job] = start_jobs(bench, timeout=0.1)
    bench.woken("mail")
    bench.tick(0.03)
    bench.failed(Claim)

    assert bench.driver.next_wake_time(bench.now) < bench.driver._backoff_until
    assert bench.until(StopHandler, within=0.2).key == job.key


def test_timeout_counts_from_the_handler_start_not_the_claim():
    """An atomic job on SQLite may wait long for its turn."""
    bench = DriverHarness()
    [job] = bench.running()
    bench.tick(3600)

    started_at = bench.now
    bench.feed(TimeoutStarted(started_at, job.key, TIMEOUT))

    assert bench.until(StopHandler, within=60).key == job.key
    assert bench.now == started_at + TIMEOUT


def test_handler_without_a_timeout_is_not_stopped():
    bench = DriverHarness()
    bench.running()

    bench.renewed({})
    assert commands_of_kind(bench.tick(50), StopHandler | ReportOverdue) == []


def test_handler_stopping_within_the_grace_period_is_not_reported_overdue():
    bench = DriverHarness()
    [job] = start_jobs(bench)
    bench.tick(TIMEOUT)
    bench.tick(TIMEOUT_GRACE - 1)

    sent = only_command(bench.finished(job, outcome=timeout_outcome(TIMEOUT)), Settle)

    assert [each.outcome for each in sent.reports] == [timeout_outcome(TIMEOUT)]
    assert commands_of_kind(bench.tick(60), ReportOverdue) == []


def test_handler_running_past_the_grace_period_is_reported_timed_out_once():
    bench = DriverHarness(random=0.25)
    [job] = bench.running()
    bench.tick(2)
    bench.feed(TimeoutStarted(bench.now, job.key, TIMEOUT))
    bench.tick(TIMEOUT)

    assert commands_of_kind(bench.tick(TIMEOUT_GRACE - 0.001), ReportOverdue) == []
    commands = bench.tick(0.001)

    told, sent = only_command(commands, ReportOverdue), only_command(commands, Settle)
    assert sent.reports == (told.report,)
    assert (told.report.job, told.report.jitter, told.report.started_after) == (job, 0.25, 2.0)
    assert isinstance(told.report.outcome, TimedOut)
    assert told.report.outcome.error.class_path == TIMED_OUT_CLASS
    assert "30 s" in told.report.outcome.error.message
    assert "still runs" in told.report.outcome.error.message
    assert commands_of_kind(commands, StopHandler) == [StopHandler(job.key, StopReason.LEASE_LOST)], (
        "no lease covers it any more"
    )
    assert commands_of_kind(bench.tick(60), ReportOverdue) == []


def test_overdue_handlers_lease_is_renewed_until_its_report_is_settled():
    bench = DriverHarness()
    [job] = run_until_overdue(bench)
    assert bench.driver.attempts_to_renew() == [job.key]

    bench.settled()
    assert bench.driver.attempts_to_renew() == []


def test_overdue_handler_occupies_its_slot_until_it_returns():
    bench = DriverHarness(concurrency=4)
    [job] = run_until_overdue(bench)
    bench.settled()
    assert advance_to_claim(bench).limit == 3
    bench.claimed(3)

    bench.finished(job)

    assert advance_to_claim(bench).limit == 1


def test_overdue_handlers_late_result_is_dropped():
    bench = DriverHarness()
    [job] = run_until_overdue(bench)
    bench.settled()

    assert commands_of_kind(bench.finished(job), Settle) == []
    assert commands_of_kind(bench.tick(1), Settle) == []


def test_late_result_does_not_replace_an_unwritten_timeout_report():
    """What was decided stays decided, however long the database takes."""
    bench = DriverHarness()
    [job] = run_until_overdue(bench)
    bench.failed(Settle)

    bench.finished(job)
    sent = bench.until(Settle, within=1)

    assert [each.sent_before for each in sent.reports] == [True]
    assert isinstance(sent.reports[0].outcome, TimedOut)


def test_timeout_report_is_retried_if_the_row_is_locked():
    bench = DriverHarness()
    run_until_overdue(bench)
    bench.settled(job_1=SettleVerdict.LOCKED)

    assert isinstance(bench.until(Settle, within=1).reports[0].outcome, TimedOut)


def test_atomic_commit_cancels_the_timeout():
    """G7: the code behind it runs under no lease, and for as long as it likes."""
    bench = DriverHarness()
    [job] = start_jobs(bench)
    bench.feed(AtomicCommitted(bench.now, job.key))

    bench.tick(TIMEOUT)
    assert commands_of_kind(bench.tick(TIMEOUT_GRACE), StopHandler | ReportOverdue) == []


def late_success_events(bench, job):
    """An atomic block commits after all: its handler goes on, or has ended with it."""
    yield lambda: bench.feed(AtomicCommitted(bench.now, job.key))
    settled = make_report(job).__class__(
        job=job, outcome=make_report(job).outcome, jitter=0.5, started_after=0.0, settled=True
    )
    yield lambda: bench.feed(Finished(bench.now, [settled]))


@pytest.mark.parametrize("kind", [0, 1], ids=["block", "end"])
def test_committed_success_discards_an_unwritten_timeout_report(kind):
    """G7: on SQLite the report cannot be written while the atomic job has the database to itself."""
    bench = DriverHarness()
    [job] = run_until_overdue(bench)
    bench.failed(Settle)

    list(late_success_events(bench, job))[kind]()

    assert job.key not in bench.driver.attempts_to_renew()
    bench.tick(10)
    assert Settle not in bench.kinds()


@pytest.mark.parametrize("kind", [0, 1], ids=["block", "end"])
def test_stale_timeout_report_after_a_committed_success_is_not_retried(kind):
    bench = DriverHarness()
    [job] = run_until_overdue(bench)

    list(late_success_events(bench, job))[kind]()
    bench.settled(job_1=SettleVerdict.STALE)

    assert bench.driver.attempts_to_renew() == []
    bench.tick(10)
    assert Settle not in bench.kinds()


def test_a_lost_lease_does_not_end_the_time_out():
    """The slot is as stuck as any other."""
    bench = DriverHarness(concurrency=1)
    [job] = start_jobs(bench)
    bench.renewed({job: Renewal.LOST})
    bench.tick(TIMEOUT)

    assert commands_of_kind(bench.tick(TIMEOUT_GRACE), ReportStuck) == [ReportStuck(1)]


# Too many of them.


def test_worker_keeps_claiming_with_half_its_slots_stuck():
    bench = DriverHarness(concurrency=4)
    run_until_overdue(bench, 2)
    bench.settled()

    assert advance_to_claim(bench).limit == 2


def test_worker_shuts_down_when_more_than_half_its_slots_are_stuck():
    bench = DriverHarness(concurrency=4, shutdown_timeout=25.0)
    stuck = start_jobs(bench, 3, lease_seconds=3600.0)
    advance_to_claim(bench)
    well = only_command(
        bench.claimed([job._replace(lease_seconds=3600.0) for job in bench.new_jobs(1)]), Start
    ).job
    bench.tick(TIMEOUT)

    commands = bench.tick(TIMEOUT_GRACE)

    assert commands_of_kind(commands, ReportStuck) == [ReportStuck(3)]
    bench.settled()
    bench.woken("mail")
    bench.tick(24)
    assert not {Scan, Claim} & bench.kinds()

    assert {tell.reason for tell in commands_of_kind(bench.tick(1), StopHandler)} == {StopReason.SHUTDOWN}
    assert only_command(bench.finished(well, outcome=Released()), Settle).reports[0].outcome == Released()
    assert {job.key for job in only_command(bench.settled(), Exit).stuck} == {job.key for job in stuck}


def test_worker_exits_immediately_when_its_only_slot_is_stuck():
    bench = DriverHarness(concurrency=1)
    [job] = run_until_overdue(bench)

    assert only_command(bench.settled(), Exit).stuck == (job,)


def test_stuck_worker_releases_the_jobs_of_an_in_flight_claim():
    bench = DriverHarness(concurrency=3)
    start_jobs(bench, 2)
    advance_to_claim(bench)
    bench.tick(TIMEOUT)
    bench.tick(TIMEOUT_GRACE)

    assert commands_of_kind(bench.claimed(1), Start) == []
    bench.settled()
    assert only_command(bench.open, ReleaseUnknown)


def test_drain_and_max_jobs_exit_without_waiting_for_overdue_handlers():
    """Neither `--drain` nor a stop waits for code that may never end and changes nothing any more."""
    for options in ({"drain": True}, {"max_jobs": 1}):
        bench = DriverHarness(concurrency=4, **options)
        [job] = run_until_overdue(bench)
        commands = bench.settled()
        if "drain" in options:
            advance_to_claim(bench)
            bench.claimed(0)
            bench.until(Scan, within=1)
            commands = bench.scanned()
        assert only_command(commands, Exit).stuck == (job,)


def test_a_stop_with_an_overdue_handler_ends_at_once():
    bench = DriverHarness(concurrency=4)
    [job] = run_until_overdue(bench)
    bench.settled()

    assert only_command(bench.stop(), Exit).stuck == (job,)


def test_handler_stopped_for_shutdown_does_not_also_time_out():
    """G11: who stops for a shutdown has not failed."""
    bench = DriverHarness(shutdown_timeout=1.0)
    start_jobs(bench, timeout=2.0)
    bench.stop()

    assert only_command(bench.tick(1.0), StopHandler).reason is StopReason.SHUTDOWN
    assert commands_of_kind(bench.tick(1.5), StopHandler | ReportOverdue) == []
    assert only_command(bench.tick(STOP_GRACE), Exit)


# Claims that found expired jobs.


def test_claim_full_of_expired_jobs_is_repeated():
    bench = DriverHarness(concurrency=2)
    bench.scanned(mail=0)
    command = bench._close(Claim)

    commands = bench.feed(ClaimAnswered(bench.now, command, [], bench.now, not_run=2))

    assert only_command(commands, Claim) == command


def test_a_draining_worker_goes_on_after_expired_jobs():
    bench = DriverHarness(concurrency=2, drain=True)
    bench.scanned(mail=0)
    command = bench._close(Claim)

    commands = bench.feed(ClaimAnswered(bench.now, command, [], bench.now, not_run=1))

    assert commands_of_kind(commands, Exit) == []
    bench.until(Scan, within=1)
    assert commands_of_kind(bench.scanned(), Exit)


@pytest.mark.parametrize("how", ["completed", "finished"])
def test_claims_resume_when_a_success_replaces_an_unwritten_timeout_report(how):
    """The handler's own success came in between: there is nothing left that must be written first."""
    bench = DriverHarness()
    [job] = run_until_overdue(bench)
    bench.failed(Settle)
    if how == "completed":
        bench.feed(AtomicCommitted(bench.now, job.key))
    else:
        bench.feed(Finished(bench.now, [make_report(job)._replace(settled=True)]))

    advance_to_claim(bench)
