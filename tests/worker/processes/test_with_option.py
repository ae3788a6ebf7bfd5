"""``backwave_worker --with``: the web server and the workers start and end together."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor

import pytest

from django_backwave.core.states import JobState
from tests.support.factories import ready_job
from tests.support.processes import is_alive, wait_until
from tests.worker.project import FILES, Project, wait_for_exit_code, worker_pids
from tests.worker.support import attempt_history, start_blocking_job, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("sqlite")]

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

#: The supervisor looks after the programs, or else the reloader does.
both_ways = pytest.mark.parametrize("way", [[], ["--reload"]], ids=["supervisor", "reloader"])

#: Says its process id, and then waits.
SLEEPER = "sh -c 'echo program $$; exec sleep 600'"
DEAF = "sh -c 'trap \"\" TERM INT; sleep 600 & echo program $!; wait'"


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path / "my project")


def wait_for_program_pid(process):
    return int(process.wait_for("program ").split()[-1])


def test_ctrl_c_stops_the_web_server_and_the_worker(project):
    with project.serving("--reload", "--with", project.runserver) as process:
        pids = [int(project.get()), *worker_pids(process)]

        os.killpg(process.pid, signal.SIGINT)

        assert wait_for_exit_code(process) == 0
        assert not any(map(is_alive, pids))
        process.wait()
        assert process.lines_with("action=worker_stopped")
        assert (
            not process.lines_with("Traceback")
            + process.lines_with("CRITICAL")
            + process.lines_with("likely_mistake")
        )


@pytest.mark.parametrize(
    "script", [False, pytest.param(True, marks=on_linux)], ids=["direct", "without exec"]
)
def test_at_sigterm_requests_and_jobs_are_finished_side_by_side(project, tmp_path, script):
    """No PATH leads to gunicorn, as in a service that doesn't activate the virtual environment."""
    command = project.gunicorn
    if script:
        text = f"#!/bin/sh\n{shlex.quote(sysconfig.get_path('scripts'))}/{command}\necho the end\n"
        command = shlex.quote(str(project.write("start.sh", text, mode=0o755)))
    path = os.environ["PATH"] if sys.prefix == sys.base_prefix else os.defpath
    with ThreadPoolExecutor() as pool, project.serving("--with", command, PATH=path) as process:
        held, answer = start_blocking_job(tmp_path / "held"), pool.submit(project.get, "slow")
        wait_until((project.folder / "asked").exists)

        process.send(signal.SIGTERM)

        process.wait_for("Handling signal: term")  # while the job still runs
        held.go()
        process.wait_for("action=worker_stopped")
        wait_until(lambda: not any(map(is_alive, worker_pids(process))))
        assert not process.lines_with("action=supervisor_stopped")
        project.write("answer", "")
        assert wait_for_exit_code(process) == 0
        assert not project.is_listening
        assert (answer.result(), attempt_history(held.job)) == ("finished", [(1, "succeeded")])


@both_ways
def test_when_a_program_ends_the_workers_and_the_other_programs_stop_cleanly(project, tmp_path, way):
    ending = "sh -c 'until test -e end; do sleep 0.1; done; exit 7'"
    arguments = ["--with", SLEEPER, "--with", ending, "--shutdown-timeout", "0", *way]
    with project.manage("backwave_worker", *arguments) as process:
        held = start_blocking_job(tmp_path / "held", "wait_for_go_file_or_stop")

        project.write("end", "")

        assert wait_for_exit_code(process) == 7
        assert attempt_history(held.job) == [(1, "released")]
        assert not any(map(is_alive, [wait_for_program_pid(process), *worker_pids(process)]))
        process.wait_for("CRITICAL action=companion_ended program=sh code=7")


def test_worker_exits_with_1_if_the_runserver_port_is_in_use(project):
    taken = socket.create_server(("127.0.0.1", project.port))
    with taken, project.manage("backwave_worker", "--with", project.runserver) as process:
        assert process.wait() == 1
        assert process.lines_with("That port is already in use")
        assert process.lines_with("action=companion_ended program=runserver code=1")


def test_a_worker_that_dies_is_replaced_and_the_site_stays_up(project):
    with project.serving("--processes", "2", "--with", project.gunicorn) as process:
        server = project.get()

        os.kill(worker_pids(process)[0], signal.SIGKILL)

        wait_until(lambda: len(worker_pids(process)) == 3, what=process)
        assert project.get() == server
        assert len(process.lines_with("Listening at")) == 1


def test_companion_program_starts_once_and_survives_an_unreachable_shard(project, tmp_path):
    shards = json.dumps({"away": {"NAME": str(tmp_path / "no folder" / "away.sqlite3")}})
    environment = {
        "DJANGO_SETTINGS_MODULE": "tests.integration.shards.settings",
        "BACKWAVE_TEST_SHARDS": shards,
    }
    with project.manage("backwave_worker", "--shard", "all", "--with", SLEEPER, **environment) as process:
        process.wait_for("action=worker_started", "database=default")
        process.wait_for("action=child_not_started", "shard=away")
        assert is_alive(wait_for_program_pid(process))

        process.send(signal.SIGTERM)

        assert wait_for_exit_code(process) == 0
        assert not is_alive(wait_for_program_pid(process))
        assert len(process.lines_with("program ")) == 1


def test_without_a_database_nothing_starts(project, tmp_path):
    away = {"BACKWAVE_TEST_DATABASE_NAME": str(tmp_path / "no folder" / "away.sqlite3")}
    with project.manage("backwave_worker", "--with", SLEEPER, **away) as process:
        assert process.wait() == 1
        assert process.lines_with("cannot be reached")
        assert not process.lines_with("program ")


def test_the_program_ends_if_no_worker_can_start(project):
    project.write("shop/jobs.py", "def broken(")
    with project.manage("backwave_worker", "--with", SLEEPER) as process:
        assert wait_for_exit_code(process) == 1
        assert not is_alive(wait_for_program_pid(process))


@on_linux
@both_ways
def test_the_program_gets_sigterm_if_the_command_is_killed(project, way):
    telling = "sh -c 'trap \"echo got SIGTERM; exit\" TERM; echo program $$; while sleep 0.1; do :; done'"
    with project.manage("backwave_worker", "--with", telling, *way) as process:
        process.wait_for("action=worker_started"), wait_for_program_pid(process)

        process.send(signal.SIGKILL)

        process.wait_for("got SIGTERM")
        wait_until(lambda: not any(map(is_alive, worker_pids(process))))


@on_linux
def test_a_second_signal_kills_the_program_with_its_children(project):
    with project.manage("backwave_worker", "--with", DEAF) as process:
        pid = wait_for_program_pid(process)

        process.send_until_exit(signal.SIGTERM)

        assert process.code == 128 + signal.SIGTERM
        wait_until(lambda: not is_alive(pid))


@on_linux
def test_a_program_that_ignores_sigterm_is_killed_in_the_end(project):
    hurry = (
        "from django_backwave.worker.processes import companion_programs\n"
        "companion_programs.KILL_AFTER_SECONDS = 0.2\n"
    )
    project.write("config/settings.py", FILES["config/settings.py"] + hurry)
    with project.manage("backwave_worker", "--reload", "--with", DEAF) as process:
        pid = wait_for_program_pid(process)

        process.send(signal.SIGTERM)

        assert wait_for_exit_code(process) == 1
        wait_until(lambda: not is_alive(pid))
        process.wait_for("action=companion_killed")


def test_unstartable_with_script_raises_command_error(project):
    project.write("start.sh", "#!/no/such/shell\n", mode=0o755)
    with project.manage("backwave_worker", "--with", "./start.sh") as process:
        assert process.wait() == 1
        assert process.lines_with("CommandError: --with can't start './start.sh'")


def test_debuggers_in_views_and_handlers_read_the_keyboard(project):
    keyboard, terminal = os.openpty()
    arguments = ("--reload", "--with", project.runserver)
    try:
        with (
            ThreadPoolExecutor() as pool,
            project.serving(*arguments, terminal=os.ttyname(terminal)) as process,
        ):
            answer = pool.submit(project.get, "debugged")
            process.wait_for("urls.py", "debugged()")
            os.write(keyboard, b"!answer = 60\ncontinue\n")
            assert answer.result(90) == "60"

            job = ready_job(now=None, name="shop.jobs.debugged", payload='{"args": [], "kwargs": {}}')
            process.wait_for("jobs.py", "debugged()")
            os.write(keyboard, b"!answer = 70\ncontinue\n")
            assert wait_for_state(job, JobState.SUCCEEDED).output == 70

            os.write(keyboard, b"\x03")  # Ctrl-C
            assert wait_for_exit_code(process) == 0
    finally:
        os.close(keyboard), os.close(terminal)


@pytest.mark.parametrize("file", ["shop/jobs.py", "shop/models.py"])
def test_worker_and_runserver_restart_after_a_syntax_error_is_fixed(project, file):
    with project.serving("--reload", "--with", project.runserver) as process:
        project.edit(file, "def broken(", process, reloaders=2)

        process.wait_for("Waiting for the code to change")
        process.wait_for("Exception in thread django-main-thread")
        before = len(worker_pids(process))
        assert not project.is_listening

        checks, path = len(process.lines_with("Performing system checks")), project.write(file, FILES[file])

        # runserver overlooks a change in the second before it first sees the file.
        wait_until(
            lambda: process.lines_with("Performing system checks")[checks:] or os.utime(path), what=process
        )
        wait_until(lambda: project.get() and len(worker_pids(process)) > before, what=process)


def test_syntax_error_in_settings_stops_both_runserver_and_the_worker(project):
    with project.serving("--reload", "--with", project.runserver) as process:
        project.edit("config/settings.py", "def broken(", process)

        assert wait_for_exit_code(process) == 1
        assert not any(map(is_alive, worker_pids(process)))
        process.wait_for("action=companion_ended program=runserver")
