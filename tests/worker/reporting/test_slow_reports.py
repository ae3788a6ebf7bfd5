"""A slow log handler or receiver loses no report. One that hangs stops no worker, and hides no loss."""

import signal
import threading

import pytest

from django_backwave import JobState
from django_backwave.core.driver.driver import Driver
from django_backwave.core.protocol import Claim, Scan, Settle
from django_backwave.signals import job_abandoned
from django_backwave.worker import clock
from django_backwave.worker.processes import dead_workers
from tests.core.driver_harness import START, DriverHarness, commands_of_kind
from tests.support.factories import WORKER, job_with_expired_lease
from tests.support.processes import WAIT_TIMEOUT, read_journal, wait_until
from tests.worker.reporting.support import (
    NEVER_HUNG,
    NO_TIME_TO_STOP,
    REPORTER,
    count_jobs,
    enqueue_doomed_jobs,
    enqueue_task,
    let_reports_through,
    reporting_worker,
    sent_mails,
    wait_until_only_reports_are_left,
)
from tests.worker.support import enqueue, enqueue_many, wait_for_state

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

SLOW_LOG_HANDLER = {"BACKWAVE_TEST_LOGGING": "slow log handler"}


def assert_each_has_a_dead_letter_line(process, jobs):
    for job in jobs:
        assert process.lines_with("ERROR action=attempt_ended", f"job={job.pk}", "next=dead-lettered"), (
            process
        )


def test_exit_waits_until_each_dead_letter_is_logged_and_mailed(tmp_path):
    jobs, probe = enqueue_doomed_jobs(30), tmp_path / "alive"
    overrides = NEVER_HUNG | {"django_backwave.worker.worker.URGENT_EXIT_REPORTS_SECONDS": 0.0}
    with reporting_worker(
        tmp_path, "--drain", "--heartbeat-file", str(probe), overrides=overrides
    ) as process:
        wait_until_only_reports_are_left(30)
        for _ in range(3):  # the waiting worker must not look dead
            probe.unlink(missing_ok=True)
            wait_until(probe.exists)
        let_reports_through(tmp_path)
        assert process.wait() == 0

    assert len(sent_mails(tmp_path)) == 30
    assert_each_has_a_dead_letter_line(process, jobs)
    assert not process.lines_with("action=notify_behind")
    assert "action=worker_stopped" in process.lines[-1]


def test_jobs_go_on_while_a_few_slow_log_lines_wait(tmp_path):
    enqueue_doomed_jobs(30)
    with reporting_worker(tmp_path, "--poll", "0.05", overrides=NEVER_HUNG, **SLOW_LOG_HANDLER):
        wait_until(lambda: count_jobs(JobState.DEAD_LETTERED) == 30)

        wait_for_state(enqueue("write_to_journal", tmp_path / "payments", "paid"), JobState.SUCCEEDED)


def test_slow_mails_hold_no_slot_of_tasks_that_send_their_own_signals(tmp_path):
    for _ in range(5):
        enqueue_task("fail_as_task", max_attempts=1)
    arguments = ("--drain", "--concurrency", "2")
    with reporting_worker(
        tmp_path, *arguments, overrides=NEVER_HUNG, BACKWAVE_TEST_RECEIVERS="quick"
    ) as process:
        wait_until_only_reports_are_left(5)
        let_reports_through(tmp_path)
        assert process.wait() == 0

    assert len(sent_mails(tmp_path)) == 5
    assert all("in fail_as_task\n" in mail["body"] for mail in sent_mails(tmp_path))


@pytest.mark.parametrize("name", ["succeed_as_task", "succeed_as_async_task"])
def test_receiver_that_hangs_in_every_slot_stops_no_job(tmp_path, name):
    jobs = [enqueue_task(name) for _ in range(8)]
    overrides = {f"{REPORTER}.HUNG_AFTER_SECONDS": 0.5}
    with reporting_worker(
        tmp_path, "--poll", "0.05", "--concurrency", "2", overrides=overrides, BACKWAVE_TEST_RECEIVERS="yes"
    ):
        wait_until(lambda: count_jobs(JobState.SUCCEEDED) == 8)
        let_reports_through(tmp_path)
        wait_until(lambda: len(read_journal(tmp_path / "finished")) == 8)
        jobs += [enqueue_task(name) for _ in range(4)]
        wait_until(lambda: len(read_journal(tmp_path / "finished")) == 12)

    assert sorted(read_journal(tmp_path / "finished")) == sorted(f"{job.pk} succeeded" for job in jobs)


def test_claims_wait_for_a_backlog_of_reports_and_no_signal_is_lost(tmp_path):
    ids = enqueue_many("write_to_journal", [(tmp_path / "payments", "paid")] * 900)
    overrides = NEVER_HUNG | {f"{REPORTER}.MAX_BACKLOG": 5, f"{REPORTER}.WARN_OF_BACKLOG_AFTER_SECONDS": 0.0}
    with reporting_worker(tmp_path, "--drain", overrides=overrides, BACKWAVE_TEST_RECEIVERS="yes") as process:
        process.wait_for("action=notify_slow")
        wait_until(lambda: not count_jobs(JobState.RUNNING))  # settles don't wait
        assert count_jobs(JobState.READY)
        let_reports_through(tmp_path)
        assert process.wait() == 0

    assert sorted(read_journal(tmp_path / "finished")) == sorted(f"{each} succeeded" for each in ids)
    assert len(process.lines_with("action=attempt_ended", "outcome=succeeded")) == 900


def test_hung_log_handler_stops_no_job_and_each_dropped_dead_letter_goes_to_standard_error(tmp_path):
    jobs = enqueue_doomed_jobs(40)
    overrides = {
        f"{REPORTER}.HUNG_AFTER_SECONDS": 0.5,
        f"{REPORTER}.MAX_BACKLOG": 5,
        f"{REPORTER}.MAX_QUEUE_LENGTH": 10,
        "django_backwave.worker.processes.termination.EXIT_GRACE_SECONDS": 0.1,
    }
    arguments = ("--poll", "0.05", "--concurrency", "2")
    with reporting_worker(tmp_path, *arguments, overrides=overrides, **SLOW_LOG_HANDLER) as process:
        wait_until(lambda: count_jobs(JobState.DEAD_LETTERED) == 40)
        process.wait_for('cause="ValueError: no stock"')  # these don't wait for the exit
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert_each_has_a_dead_letter_line(process, jobs)
    assert process.lines_with("action=notify_behind untold=41")  # with the line about the stop


@pytest.mark.parametrize("arguments", [(), ("--processes", "1")], ids=["plain", "supervised"])
def test_stop_during_the_wait_for_reports_keeps_to_the_time_to_stop(tmp_path, arguments):
    jobs = enqueue_doomed_jobs(3)
    with reporting_worker(
        tmp_path,
        "--drain",
        "--shutdown-timeout",
        "0",
        *arguments,
        overrides=NEVER_HUNG,
        **NO_TIME_TO_STOP,
        **SLOW_LOG_HANDLER,
    ) as process:
        wait_until_only_reports_are_left(3)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert_each_has_a_dead_letter_line(process, jobs)
    assert process.lines_with("action=notify_behind untold=3")


def test_second_signal_writes_the_unsent_dead_letters_to_standard_error(tmp_path):
    jobs = enqueue_doomed_jobs(3)
    with reporting_worker(
        tmp_path, "--drain", "--shutdown-timeout", "600", overrides=NEVER_HUNG, **SLOW_LOG_HANDLER
    ) as process:
        wait_until_only_reports_are_left(3)
        process.send_until_exit(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT

    assert_each_has_a_dead_letter_line(process, jobs)
    assert process.lines_with("action=notify_behind untold=3")


@pytest.fixture
def supervisor_with_slow_receiver(monkeypatch):
    """Return `DeadWorkers` with two dead letters, their jobs, the receiver's gate, and what it heard."""
    monkeypatch.setattr(dead_workers, "RECEIVERS_TIMEOUT_SECONDS", 0.0)
    go, heard = threading.Event(), []

    def receive(job_id, **_):
        go.wait(WAIT_TIMEOUT)
        heard.append(job_id)

    jobs = [job_with_expired_lease(max_attempts=1) for _ in range(2)]
    job_abandoned.connect(receive)
    supervised = dead_workers.DeadWorkers(using="default", lease=60.0, jitter=float)
    supervised.add(WORKER, clock.monotonic(), ordered=False)
    thread = threading.Thread(target=supervised.end_all_leases, args=[clock.monotonic()])
    thread.start()
    thread.join(WAIT_TIMEOUT)
    yield supervised, jobs, go, heard
    go.set()
    supervised.wait_for_reports(lambda: False)
    job_abandoned.disconnect(receive)


def test_supervisor_waits_for_the_reports_of_a_dead_worker(supervisor_with_slow_receiver):
    supervised, jobs, go, heard = supervisor_with_slow_receiver

    supervised.wait_for_reports(go.set)

    assert sorted(heard) == sorted(job.job_id for job in jobs)


def test_supervisor_without_time_left_writes_dead_letters_to_standard_error(
    supervisor_with_slow_receiver, capfd
):
    supervised, jobs, _, _ = supervisor_with_slow_receiver

    supervised.wait_for_reports(lambda: True)

    written = capfd.readouterr().err
    for job in jobs:
        assert f"ERROR action=lease_expired job={job.job_id}" in written


def test_driver_settles_but_neither_scans_nor_claims_while_the_reporter_is_behind():
    bench, backlog = DriverHarness(concurrency=2), []
    bench.driver = Driver(
        bench.options, now=START, random=lambda: 0.5, is_reporter_behind=lambda: bool(backlog)
    )
    bench.paused()
    jobs = bench.running(2)

    backlog.append("a report")
    commands = bench.finished(*jobs)
    assert commands_of_kind(commands, Settle)
    commands += bench.settled() + bench.woken("default") + bench.tick(2.0)
    assert not commands_of_kind(commands, Claim) + commands_of_kind(commands, Scan)
    assert bench.driver.next_wake_time(bench.now) > bench.now

    backlog.clear()
    assert commands_of_kind(bench.tick(), Scan)
