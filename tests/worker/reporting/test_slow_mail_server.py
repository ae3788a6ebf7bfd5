"""No claim, log line, restart or stop of a real worker waits for a mail server."""

import logging
import os
import signal

import pytest

from django_backwave import JobState
from django_backwave.models import Worker
from tests.support.processes import wait_until
from tests.worker.reporting.support import (
    NEVER_HUNG,
    NO_TIME_TO_STOP,
    REPORTER,
    count_jobs,
    drain_with_reports,
    enqueue_doomed_jobs,
    enqueue_task,
    let_reports_through,
    reporting_worker,
    sent_mails,
    wait_until_only_reports_are_left,
)
from tests.worker.support import enqueue, enqueue_many, wait_for_state

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

LONG_STOP = ("--poll", "0.05", "--shutdown-timeout", "100000")


def pid_in(line):
    return int(line.partition("worker=")[2].split(":")[1])


@pytest.mark.parametrize("logging_name", ["default", "root mails too"])
def test_payments_and_their_lines_pass_the_waiting_mails(tmp_path, logging_name):
    enqueue_doomed_jobs(40)
    overrides = NEVER_HUNG | {f"{REPORTER}.MAX_BACKLOG": 5}
    with reporting_worker(
        tmp_path, *LONG_STOP, overrides=overrides, BACKWAVE_TEST_LOGGING=logging_name
    ) as process:
        wait_until(lambda: count_jobs(JobState.DEAD_LETTERED) == 40)
        enqueue_many("write_to_journal", [(tmp_path / "payments", "paid")] * 400)
        wait_until(lambda: len(process.lines_with("outcome=succeeded")) == 400)
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopped")
        let_reports_through(tmp_path)
        assert process.wait() == 0

    assert len(sent_mails(tmp_path)) == 40
    assert not process.lines_with("action=mail_unsent")


def test_job_that_logs_an_error_does_not_wait_for_its_mail(tmp_path):
    job = enqueue_task("log_line", "django.payments", logging.ERROR, "the card was declined")
    with reporting_worker(tmp_path, *LONG_STOP, overrides=NEVER_HUNG):
        wait_for_state(job, JobState.SUCCEEDED)
        let_reports_through(tmp_path)
        [mail] = wait_until(lambda: sent_mails(tmp_path))

    assert mail["subject"] == "[Django] ERROR: the card was declined"


def test_runner_that_crashes_after_an_error_has_mailed_it(tmp_path):
    enqueue_task("log_error_and_crash", "the ledger is corrupt", max_attempts=1)

    drain_with_reports(tmp_path)

    assert "[Django] ERROR: the ledger is corrupt" in [mail["subject"] for mail in sent_mails(tmp_path)]


def test_spent_workers_are_replaced_while_their_mails_wait(tmp_path):
    enqueue_doomed_jobs(4)
    with reporting_worker(
        tmp_path, *LONG_STOP, "--processes", "1", "--max-jobs", "2", overrides=NEVER_HUNG
    ) as process:
        wait_until(lambda: count_jobs(JobState.DEAD_LETTERED) == 4)
        wait_for_state(enqueue("write_to_journal", tmp_path / "payments", "paid"), JobState.SUCCEEDED)
        process.send(signal.SIGTERM)
        wait_until(lambda: not Worker.objects.exists())
        assert not process.lines_with("action=supervisor_stopped")
        let_reports_through(tmp_path)
        assert process.wait() == 0

    assert len(sent_mails(tmp_path)) == 4
    assert len(process.lines_with("action=child_ended", "recycled=True")) == 2


def test_supervisor_restarts_a_crashed_worker_and_stops_while_the_server_hangs(tmp_path):
    arguments = ("--processes", "1", "--shutdown-timeout", "0")
    with reporting_worker(
        tmp_path, *arguments, BACKWAVE_TEST_LOGGING="root mails too", **NO_TIME_TO_STOP
    ) as process:
        os.kill(pid_in(process.wait_for("action=worker_started")), signal.SIGKILL)
        wait_until(lambda: len(process.lines_with("action=worker_started")) == 2)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert process.lines_with("action=mail_unsent", "action=child_died")


@pytest.mark.parametrize("arguments", [(), ("--processes", "1")], ids=["plain", "supervised"])
def test_stop_keeps_to_its_time_and_names_each_unsent_mail(tmp_path, arguments):
    jobs = enqueue_doomed_jobs(3)
    with reporting_worker(
        tmp_path, "--drain", "--shutdown-timeout", "0", *arguments, overrides=NEVER_HUNG, **NO_TIME_TO_STOP
    ) as process:
        process.wait_for("action=worker_stopped")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    for job in jobs:
        assert process.lines_with("ERROR action=mail_unsent", str(job.pk)), process


def test_second_signal_names_each_unsent_mail(tmp_path):
    jobs = enqueue_doomed_jobs(3)
    with reporting_worker(tmp_path, "--drain", *LONG_STOP, overrides=NEVER_HUNG) as process:
        wait_until_only_reports_are_left(3)
        process.wait_for("action=worker_stopped")
        process.send_until_exit(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT

    for job in jobs:
        assert process.lines_with("ERROR action=mail_unsent", str(job.pk)), process
