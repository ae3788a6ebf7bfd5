"""A log handler that raises changes no outcome, loses no signal and stops no worker."""

import logging
import os
import signal
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from django.db import DatabaseError, connection, transaction
from django.tasks.signals import task_finished

from django_backwave import JobState
from django_backwave.features.logs.handler_errors import surviving_log_handler_errors
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.features.logs import handlers
from tests.support import processes
from tests.support.factories import ready_job
from tests.worker.project import Project
from tests.worker.support import wait_for_state

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def mail_handler():
    handler = logging.Handler(logging.ERROR)
    handler.emit = Mock(side_effect=ConnectionRefusedError("the mail server is down"))
    logging.root.addHandler(handler)
    yield handler
    logging.root.removeHandler(handler)


def worker_without_mail(*arguments, error="ConnectionRefusedError"):
    return processes.worker(
        *arguments,
        DJANGO_SETTINGS_MODULE="tests.features.logs.mail_outage_settings",
        BACKWAVE_TEST_LOGS="all",
        BACKWAVE_TEST_ERROR=error,
    )


def enqueue_failing_job():
    return handlers.says.using(max_attempts=1).enqueue("text", fails=True)


def assert_runs_another_job_and_stops_cleanly(process):
    wait_for_state(Job.objects.get(pk=handlers.silent.enqueue().id), JobState.SUCCEEDED)
    process.send(signal.SIGTERM)
    assert process.wait() == 0, process


def test_task_finished_of_a_dead_letter_reaches_the_project(mail_handler, capsys):
    finished = []

    def receiver(task_result, **_):
        finished.append(task_result.id)

    result = enqueue_failing_job()
    task_finished.connect(receiver)
    try:
        run_jobs(raise_errors=False)
    finally:
        task_finished.disconnect(receiver)

    assert finished == [result.id]
    assert "the mail server is down" in capsys.readouterr().err


def test_a_job_that_catches_a_failed_step_still_compensates(mail_handler):
    result = handlers.refunds_after_failed_step.enqueue()

    run_jobs(raise_errors=False)

    result.refresh()
    assert result.return_value == "refunded"
    assert mail_handler.emit.called


def test_a_log_call_of_the_project_still_raises(mail_handler):
    handlers.silent.enqueue()
    run_jobs()

    with pytest.raises(ConnectionRefusedError):
        handlers.logger.error("text")


def test_a_log_handler_can_still_fail_a_test(mail_handler):
    mail_handler.emit.side_effect = AssertionError("no error may be logged")
    enqueue_failing_job()

    with pytest.raises(AssertionError, match="no error may be logged"):
        run_jobs(raise_errors=False)


@pytest.mark.slow
@pytest.mark.parametrize("error", ["ConnectionRefusedError", "RuntimeError"])
def test_a_worker_keeps_running_after_a_dead_letter(error):
    with worker_without_mail(error=error) as process:
        enqueue_failing_job()
        process.wait_for("the mail server is down")

        assert_runs_another_job_and_stops_cleanly(process)
        assert process.lines_with("outcome=succeeded")


@pytest.mark.slow
def test_any_error_of_a_log_handler_leaves_a_workers_outcomes_alone():
    tasks = (handlers.gives_up_after_failed_step, handlers.gives_up_after_failed_step_in_a_runner)
    results = [task.enqueue() for task in tasks]

    with worker_without_mail("--drain", error="RuntimeError") as process:
        assert process.wait() == 0, process

    for result in results:
        result.refresh()
        assert (result.state, result.cause) == (JobState.DEAD_LETTERED, "GiveUp: refunded")
    assert process.lines_with("Message: action=step_failed")


def run_failing_query(_):
    with connection.cursor() as cursor:
        cursor.execute("SELECT * FROM missing_log_table")


def wrap_failing_query(record):
    try:
        run_failing_query(record)
    except DatabaseError:
        raise RuntimeError("the log can't be stored") from None


@pytest.mark.parametrize("emit", [run_failing_query, wrap_failing_query])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_database_error_of_a_log_handler_is_raised_only_in_a_transaction(mail_handler, emit, in_transaction):
    mail_handler.emit.side_effect = emit

    with (
        surviving_log_handler_errors(),
        pytest.raises((DatabaseError, RuntimeError)) if in_transaction else nullcontext(),
        transaction.atomic() if in_transaction else nullcontext(),
    ):
        get_logger("worker").error("action=anything")

    assert mail_handler.emit.called


def test_database_error_that_is_being_logged_is_not_taken_for_the_log_handlers(mail_handler, capsys):
    mail_handler.emit.side_effect = RuntimeError("the chat is down")

    with surviving_log_handler_errors(), transaction.atomic():
        try:
            raise DatabaseError("the job's own error")
        except DatabaseError:
            get_logger("worker").error("action=anything")

    assert "the chat is down" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("error", ["ConnectionRefusedError", "RuntimeError"])
def test_a_supervisor_replaces_a_dead_worker(error):
    with worker_without_mail("--processes", "1", error=error) as process:
        worker_name = process.wait_for("action=worker_started").partition("worker=")[2]
        os.kill(int(worker_name.split(":")[1]), signal.SIGKILL)
        process.wait_for("the mail server is down")

        assert_runs_another_job_and_stops_cleanly(process)


JOBS_THAT_FORWARD_LOGS = """
import logging

from django_backwave import job

call_handlers = logging.Logger.callHandlers


def forward(logger, record):
    if record.name == __name__:
        print("forwarded for", vars(record).get("job_name"), flush=True)
    call_handlers(logger, record)
    if "action=attempt_ended" in record.getMessage():
        raise ConnectionRefusedError("the log server is down")


logging.Logger.callHandlers = forward


@job
def greet():
    logging.getLogger(__name__).warning("hello")
"""


@pytest.mark.slow
def test_a_wrapper_that_is_imported_with_the_jobs_sees_the_job_and_may_raise(tmp_path):
    project = Project(tmp_path)
    project.write("shop/jobs.py", JOBS_THAT_FORWARD_LOGS)
    ready_job(now=None, name="shop.jobs.greet", payload='{"args": [], "kwargs": {}}')

    with project.manage("backwave_worker", "--drain") as process:
        assert process.wait() == 0, process

    assert process.lines_with("forwarded for shop.jobs.greet")
    assert process.lines_with("--- Logging error ---")
    assert not process.lines_with("action=notify_failed")
