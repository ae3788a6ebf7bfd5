"""What hosts and deploy scripts do to a worker: their signals, and their kill after 30 seconds."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from django_backwave.core.driver.driver import WorkerOptions, max_stop_seconds
from django_backwave.core.outcome import CUT_OFF_MESSAGE, SHUTDOWN_CAUSE
from django_backwave.core.states import JobState
from django_backwave.worker.processes import supervisor
from tests.support import processes
from tests.support.databases import child_environment
from tests.support.processes import read_journal, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import server_environment
from tests.worker.project import FILES, Project, wait_for_exit_code, worker_pids
from tests.worker.support import (
    SETTINGS,
    BlockingJob,
    attempt_history,
    enqueue,
    reload_job,
    start_blocking_job,
    wait_for_state,
    worker,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

REAL = {"BACKWAVE_TEST_REAL_GRACES": "yes"}

#: For what must happen between the stop of the handlers and the exit, even on a busy machine.
LONG_GRACE = {"BACKWAVE_TEST_STOP_GRACE": "8"}

#: A program for --with that has its own use for SIGUSR1 and SIGUSR2, as Gunicorn has.
SERVER = """sh -c 'trap "" USR1 USR2; echo serving; exec sleep 600'"""

alone_or_supervised = pytest.mark.parametrize("form", [[], ["--processes", "1"]], ids=["alone", "supervised"])


def wait_for_subprocess_pid(folder):
    return int(wait_until(lambda: read_journal(folder / "program"))[0])


@pytest.mark.parametrize(
    "form",
    [
        pytest.param([], id="alone"),
        pytest.param(["--with", SERVER], id="with"),
        pytest.param(["--processes", "2"], id="supervised"),
        pytest.param(["--reload", "--with", SERVER], id="reloading"),
    ],
)
@pytest.mark.parametrize("stop", [signal.SIGHUP, signal.SIGQUIT])
def test_signals_to_the_process_group_cause_no_job_failures(tmp_path, form, stop):
    with Project(tmp_path).manage("backwave_worker", "--poll", "0.1", *form) as process:
        held = start_blocking_job(tmp_path / "held", "wait_for_go_file_or_stop")
        wait_until(lambda: "--with" not in form or process.lines_with("serving"))
        wait_until(lambda: "--processes" not in form or len(process.lines_with("action=worker_started")) == 2)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            os.killpg(process.pid, number)
        job = enqueue("run_program", tmp_path)
        assert processes.is_alive(wait_for_subprocess_pid(tmp_path))

        os.killpg(process.pid, stop)
        process.wait_for("action=worker_stopping")
        held.go()
        assert wait_for_exit_code(process) == 0
        assert not process.lines_with("action=child_died") + process.lines_with("action=child_not_started")

    first, *later = attempt_history(job)
    assert first == (1, "released")
    # The other worker may claim the released job before it has heard of the stop.
    assert later == [] or (later == [(2, "released")] and "--processes" in form)
    assert (reload_job(job).failures, reload_job(held.job).failures) == (0, 0)
    assert reload_job(held.job).job_state is not JobState.RUNNING


def test_worker_keeps_signal_handlers_installed_by_the_project(tmp_path):
    handling = """
import faulthandler, os, signal

faulthandler.register(signal.SIGUSR1)
signal.signal(signal.SIGQUIT, lambda *_: os.write(2, b"logs reopened\\n"))
signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
"""
    (project := Project(tmp_path)).write("config/settings.py", FILES["config/settings.py"] + handling)
    with project.manage("backwave_worker") as process:
        process.wait_for("action=worker_started")
        for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
            process.send(number)
        process.wait_for("logs reopened")
        if sys.platform == "linux":
            process.wait_for("most recent call first")
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping", "reason=SIGTERM")


@alone_or_supervised
def test_second_sigterm_is_ignored_only_while_a_last_attempt_runs(tmp_path, form):
    with worker("--poll", "0.1", *form) as process:
        last, other = (
            start_blocking_job(tmp_path / "last", max_attempts=1),
            start_blocking_job(tmp_path / "other"),
        )
        wait_until(lambda: reload_job(other.job).started_at)
        wait_until(lambda: process.send(signal.SIGTERM) or process.lines_with("action=signal_ignored"))
        last.go()
        wait_for_state(last.job, JobState.SUCCEEDED)

        process.send_until_exit(signal.SIGTERM)
        assert process.wait() == 128 + signal.SIGTERM


def test_second_sigint_exits_even_during_a_last_attempt(tmp_path):
    with worker("--poll", "0.1", "--shutdown-timeout", "600") as process:
        start_blocking_job(tmp_path / "last", max_attempts=1)
        process.send_until_exit(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT


@pytest.mark.parametrize("handler", ["run_program", "run_program_in_a_runner"])
def test_subprocess_killed_by_sigterm_fails_its_job_except_during_shutdown(tmp_path, handler):
    with worker("--poll", "0.1") as process:
        failed = enqueue(handler, tmp_path, max_attempts=1)
        os.kill(wait_for_subprocess_pid(tmp_path), signal.SIGTERM)
        wait_for_state(failed, JobState.DEAD_LETTERED)
        (tmp_path / "program").unlink()

        job = enqueue(handler, tmp_path, max_attempts=2)
        for pid in (wait_for_subprocess_pid(tmp_path), process.pid):  # a host may signal the program first
            os.kill(pid, signal.SIGTERM)
        assert process.wait() == 0

    assert (reload_job(job).job_state, attempt_history(job)) == (JobState.READY, [(1, "released")])


def test_subprocess_killed_by_sigkill_during_shutdown_fails_its_job(tmp_path):
    with worker("--poll", "0.1") as process:
        job = enqueue("run_program", tmp_path)
        program = wait_for_subprocess_pid(tmp_path)
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        os.kill(program, signal.SIGKILL)
        assert process.wait() == 0

    assert attempt_history(job) == [(1, "failed")]


def test_what_a_handler_prints_reaches_a_pipe_at_once():
    enqueue("print_and_sleep")
    variables = child_environment(DJANGO_SETTINGS_MODULE=SETTINGS) | {"PYTHONUNBUFFERED": ""}
    command = [sys.executable, str(processes.MANAGE_PY), "backwave_worker"]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as process:
        try:
            os.set_blocking(process.stdout.fileno(), False)
            assert wait_until(process.stdout.read) == b"said by the handler\n"
        finally:
            process.kill()


def stop_cleanly(process):
    process.send(signal.SIGTERM)
    assert wait_for_exit_code(process) == 0


def test_default_shutdown_timeouts_add_up_to_less_than_30_seconds():
    assert max_stop_seconds(WorkerOptions().shutdown_timeout) + supervisor.MIN_JOB_RELEASE_SECONDS < 30


@alone_or_supervised
def test_shutdown_releases_stopped_jobs_and_logs_the_stacks_of_stuck_handlers(tmp_path, form):
    lingers = {
        "BACKWAVE_TEST_MODULES": "tests.worker.exit_hooks",
        "BACKWAVE_TEST_FAREWELL": str(tmp_path / "f"),
        "BACKWAVE_TEST_LINGERS": "endlessly",
    }
    arguments = ("--poll", "0.1", "--shutdown-timeout", "0", *form)
    with worker(*arguments, **LONG_GRACE, **lingers if form else {}) as process:
        obedient = BlockingJob(tmp_path / "job", "wait_for_go_file_or_stop").job
        jobs = [obedient, enqueue("hang_in_a_runner"), deaf := enqueue("sleep_for_ever")]
        wait_until(lambda: all(reload_job(job).started_at for job in jobs))
        stop_cleanly(process)

    released = [(1, "released")]
    assert [attempt_history(job) for job in jobs] == [released, released, released if form else []]
    assert reload_job(deaf).cause == (CUT_OFF_MESSAGE if form else SHUTDOWN_CAUSE)
    assert process.lines_with("action=handler_stuck", f"job={deaf.pk}", "Its stack")
    assert process.lines_with("handlers.py", "in sleep_for_ever")
    assert not process.lines_with("action=hand_back_failed")


def test_stuck_job_under_call_command_stays_running_without_a_shutdown_cause():
    script = """
import django
from django.core.management import call_command

django.setup()
call_command("backwave_worker", "--poll", "0.1", "--shutdown-timeout", "0")
"""
    deaf = enqueue("sleep_for_ever")
    variables = child_environment(DJANGO_SETTINGS_MODULE=SETTINGS)
    process = processes.Process([sys.executable, "-c", script], variables)
    try:
        wait_until(lambda: reload_job(deaf).started_at, what=process)
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopped", "stuck=1")
    finally:
        process.end()

    assert (reload_job(deaf).job_state, reload_job(deaf).cause) == (JobState.RUNNING, "")


def test_supervisor_waits_past_the_shutdown_timeout_to_release_jobs_on_a_slow_database(tmp_path):
    slow_logins = """
import threading, time

from django.db.backends.signals import connection_created

from django_backwave.worker.processes import supervisor

supervisor.MAX_JOB_RELEASE_SECONDS = 600


def log_in_slowly(**_):
    if threading.current_thread().name == "backwave-dead-workers":
        time.sleep(3)


connection_created.connect(log_in_slowly)
"""
    (project := Project(tmp_path)).write("shop/models.py", slow_logins)
    arguments = ("--processes", "1", "--shutdown-timeout", "0")
    with project.manage("backwave_worker", *arguments, **REAL, **LONG_GRACE) as process:
        held = start_blocking_job(tmp_path / "job", max_attempts=2)
        stop_cleanly(process)

    assert (reload_job(held.job).job_state, attempt_history(held.job)) == (JobState.READY, [(1, "released")])
    assert not process.lines_with("action=hand_back_failed")


@pytest.mark.only_on("postgres")
@alone_or_supervised
@pytest.mark.parametrize("fault", ["hold", "cut"])
def test_a_stop_does_not_wait_for_a_database_that_is_out_of_reach(
    tmp_path, server, server_alias, form, fault
):
    """Each wait for the database is made longer than the test's patience."""
    endless_waits = """
from django_backwave.worker.processes import dead_workers, supervisor

supervisor.MAX_JOB_RELEASE_SECONDS = dead_workers.UNRESPONSIVE_SECONDS = 600
"""
    (project := Project(tmp_path)).write("shop/models.py", endless_waits)
    options = {"BACKWAVE_TEST_OPTIONS": json.dumps({"connect_timeout": 600, "tcp_user_timeout": 600_000})}
    arguments = ("backwave_worker", "--shutdown-timeout", "0", *form)
    with (
        Proxy(server.port) as proxy,
        project.manage(*arguments, **REAL, **options, **server_environment(server, proxy.port)) as process,
    ):
        start_blocking_job(tmp_path / "obedient", "wait_for_go_file_or_stop", using=server_alias)
        start_blocking_job(tmp_path / "deaf", using=server_alias)
        getattr(proxy, fault)()
        stop_cleanly(process)
        assert not any(map(processes.is_alive, worker_pids(process)))

    assert bool(process.lines_with("WARNING", "action=hand_back_failed")) == bool(form)
