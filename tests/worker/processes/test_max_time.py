"""`--max-time` lets the running jobs finish, and ends the whole command."""

import sys

import pytest

from django_backwave import JobState
from tests.support.databases import child_environment
from tests.support.processes import Process
from tests.worker.support import SETTINGS, BlockingJob, enqueue, reload_job, run_worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]


def start_worker_with_deadline_file(path, *arguments, **environment):
    command = [sys.executable, "-m", "tests.worker.processes.deadline_by_file", "backwave_worker"]
    environment |= {"DJANGO_SETTINGS_MODULE": SETTINGS, "BACKWAVE_TEST_DEADLINE_FILE": str(path)}
    return Process(
        [*command, "--max-time", "3600", "--shutdown-timeout", "0", "--poll", "0.05", *arguments],
        child_environment() | environment,
    )


def test_a_worker_that_is_ready_only_after_the_deadline_starts_no_job(tmp_path):
    due = enqueue("write_to_journal", tmp_path / "journal", "too late")
    (tmp_path / "deadline").touch()

    # The slow check gives a poller that is already running the time to claim.
    process = start_worker_with_deadline_file(tmp_path / "deadline", BACKWAVE_TEST_DEADLINE_CHECK_SECONDS="1")
    try:
        assert process.wait() == 0
    finally:
        process.end()

    assert reload_job(due).attempt == 0
    assert process.lines_with("action=time_reached")


@pytest.mark.parametrize("arguments", [(), ("--drain",), ("--with", "sleep 600")], ids=str)
def test_the_running_job_finishes_and_no_other_starts(tmp_path, arguments):
    running = BlockingJob(tmp_path / "job", "wait_for_go_file_or_stop")
    process = start_worker_with_deadline_file(tmp_path / "deadline", *arguments)
    try:
        running.wait_for("started 1")
        (tmp_path / "deadline").touch()
        process.wait_for("action=time_reached", "running=1")
        later = enqueue("write_to_journal", tmp_path / "journal", "too late")
        running.go()

        assert process.wait() == 0
    finally:
        process.end()

    assert (reload_job(running.job).job_state, reload_job(later).job_state) == (
        JobState.SUCCEEDED,
        JobState.READY,
    )
    assert len(process.lines_with("action=worker_started")) == 1


@pytest.mark.parametrize("arguments", [(), ("--processes", "2")], ids=str)
def test_an_idle_command_ends_by_the_real_clock(arguments):
    assert run_worker("--max-time", "2", *arguments).code == 0


def test_max_time_is_refused_with_reload():
    assert run_worker("--max-time", "1", "--reload").lines_with("--max-time does not. Leave out one of them.")
