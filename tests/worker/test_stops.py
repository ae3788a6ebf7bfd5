"""What hosts and deploy scripts do to a worker: their signals, and their kill after 30 seconds."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest
from django.utils import timezone

from django_backwave.core.states import JobState
from django_backwave.models import Attempt
from tests import processes
from tests.databases import child_environment
from tests.processes import journal, wait_until
from tests.worker.project import FILES, Project, exit_code, workers
from tests.worker.proxy import Proxy
from tests.worker.servers import environment
from tests.worker.support import (
    SETTINGS,
    Held,
    enqueue,
    outcomes,
    read,
    started,
    wait_for_state,
    worker,
)
from tests.worker.test_outages import own, server  # noqa: F401

pytestmark = [
    pytest.mark.process,
    pytest.mark.django_db(transaction=True),
    pytest.mark.extra_on("postgres", "mysql"),
]

EXTRA = pytest.mark.extra
REAL = {"BACKWAVE_TEST_REAL_GRACES": "yes"}

alone_or_supervised = pytest.mark.parametrize("form", [[], ["--processes", "1"]], ids=["alone", "supervised"])


def program_in(folder):
    return int(wait_until(lambda: journal(folder / "program"))[0])


@pytest.mark.parametrize(
    "form",
    [
        pytest.param([], id="alone"),
        pytest.param(["--with", "sleep 600"], id="with"),
        pytest.param(["--processes", "2"], id="supervised", marks=EXTRA),
        pytest.param(["--reload", "--with", "sleep 600"], id="reloading", marks=EXTRA),
    ],
)
@pytest.mark.parametrize("stop", [signal.SIGHUP, pytest.param(signal.SIGQUIT, marks=EXTRA)])
def test_no_signal_to_the_whole_group_costs_a_job(tmp_path, form, stop):
    with Project(tmp_path).manage("backwave_worker", "--poll", "0.1", *form) as process:
        job = enqueue("run_program", tmp_path)
        program = program_in(tmp_path)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            os.killpg(process.pid, number)
        held = started(tmp_path / "held", "hold_obediently")
        assert processes.alive(program)

        os.killpg(process.pid, stop)
        process.wait_for("action=worker_stopping")
        held.go()
        assert exit_code(process) == 0

    assert outcomes(job) == [(1, "released")]
    assert (read(job).failures, read(held.job).failures) == (0, 0)
    assert read(held.job).job_state is not JobState.RUNNING


def test_a_signal_that_the_project_handles_or_ignores_stays_its_own(tmp_path):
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
def test_a_second_sigterm_spares_a_last_attempt_and_only_that(tmp_path, form):
    with worker("--poll", "0.1", *form) as process:
        last, other = started(tmp_path / "last", max_attempts=1), started(tmp_path / "other")
        wait_until(lambda: read(other.job).started_at)
        wait_until(lambda: process.send(signal.SIGTERM) or process.said("action=signal_ignored"))
        last.go()
        wait_for_state(last.job, JobState.SUCCEEDED)

        process.insist(signal.SIGTERM)
        assert process.wait() == 128 + signal.SIGTERM


def test_a_second_ctrl_c_spares_nothing(tmp_path):
    with worker("--poll", "0.1", "--shutdown-timeout", "600") as process:
        started(tmp_path / "last", max_attempts=1)
        process.insist(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT


@pytest.mark.parametrize("handler", ["run_program", "run_program_in_a_runner"])
def test_a_program_that_dies_of_sigterm_is_a_failure_only_outside_a_stop(tmp_path, handler):
    with worker("--poll", "0.1") as process:
        failed = enqueue(handler, tmp_path, max_attempts=1)
        os.kill(program_in(tmp_path), signal.SIGTERM)
        wait_for_state(failed, JobState.DEAD_LETTERED)
        (tmp_path / "program").unlink()

        job = enqueue(handler, tmp_path, max_attempts=1)
        for pid in (program_in(tmp_path), process.pid):  # a host may signal the program first
            os.kill(pid, signal.SIGTERM)
        assert process.wait() == 0

    assert (read(job).job_state, outcomes(job)) == (JobState.READY, [(1, "released")])


def test_a_program_that_ends_otherwise_during_a_stop_is_a_failure(tmp_path):
    with worker("--poll", "0.1") as process:
        job = enqueue("run_program", tmp_path)
        program = program_in(tmp_path)
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        os.kill(program, signal.SIGKILL)
        assert process.wait() == 0

    assert outcomes(job) == [(1, "failed")]


def test_what_a_handler_prints_reaches_a_pipe_at_once():
    enqueue("say_and_sleep")
    variables = child_environment(DJANGO_SETTINGS_MODULE=SETTINGS) | {"PYTHONUNBUFFERED": ""}
    command = [sys.executable, str(processes.MANAGE), "backwave_worker"]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as process:
        try:
            os.set_blocking(process.stdout.fileno(), False)
            assert wait_until(process.stdout.read) == b"said by the handler\n"
        finally:
            process.kill()


def seconds_to_stop(process):
    began = time.monotonic()
    process.send(signal.SIGTERM)
    assert exit_code(process) == 0
    return time.monotonic() - began


@EXTRA
@alone_or_supervised
def test_jobs_are_handed_back_before_the_thirtieth_second(tmp_path, form):
    lingers = {
        "BACKWAVE_TEST_MODULES": "tests.worker.farewell",
        "BACKWAVE_TEST_FAREWELL": str(tmp_path / "f"),
        "BACKWAVE_TEST_LINGERS": "slowly",
    }
    with worker("--poll", "0.1", *form, **REAL, **lingers if form else {}) as process:
        obedient = Held(tmp_path / "job", "hold_obediently").job
        jobs = [obedient, enqueue("hang_in_a_runner"), enqueue("sleep_for_ever")]
        wait_until(lambda: all(read(job).started_at for job in jobs))
        asked_at = timezone.now()
        assert seconds_to_stop(process) > 25

    # Not the time of the exit: on a busy machine that takes seconds, in which a kill harms no job.
    assert (Attempt.objects.latest("finished_at").finished_at - asked_at).total_seconds() < 30
    released = [(1, "released")]
    assert [outcomes(job) for job in jobs] == [released, released, released if form else []]


@pytest.mark.only_on("postgres")
@alone_or_supervised
@pytest.mark.parametrize("fault", ["hold", pytest.param("cut", marks=EXTRA)])
def test_a_worker_is_gone_in_time_with_the_database_out_of_reach(tmp_path, server, own, form, fault):  # noqa: F811
    with (
        Proxy(server.port) as proxy,
        worker("--shutdown-timeout", "0", *form, **REAL, **environment(server, proxy.port)) as process,
    ):
        started(tmp_path / "obedient", "hold_obediently", using=own)
        started(tmp_path / "deaf", using=own)
        getattr(proxy, fault)()
        # The exact bound needs an idle machine. A wait for the database would take over ten seconds.
        assert seconds_to_stop(process) < (5 if fault == "cut" else 9)
        assert not any(map(processes.alive, workers(process)))
