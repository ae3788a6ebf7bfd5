"""What a worker tells an operator: where it has crashed, what has killed it, and where its jobs wait."""

from __future__ import annotations

import json
import os
import signal
import sys

import pytest

from django_backwave import why
from django_backwave.core.outcome import KILLED_BY_SUPERVISOR_MESSAGE
from django_backwave.core.states import JobState
from django_backwave.models import Attempt
from django_backwave.worker.processes import supervisor
from tests.support.commands import call_backwave_command
from tests.support.factories import WORKER, claimed_job, ready_job
from tests.support.processes import wait_until
from tests.worker.project import FILES, Project, wait_for_exit_code
from tests.worker.support import enqueue, start_blocking_job, wait_for_state, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

JOBS = """
import asyncio, ctypes, logging, os, pathlib, resource, signal, threading, time

from asgiref.sync import sync_to_async

from django_backwave import job

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def handle_faults_in_c():
    '''Give SIGSEGV a C handler that returns, as a JVM does.'''
    libc = ctypes.CDLL(None)
    libc.signal(signal.SIGSEGV, libc.getpid)


@job
def crash():
    ctypes.string_at(0)


@job(process=True)
def crash_in_a_runner():
    ctypes.string_at(0)


@job
def survive_fault(loads_library=False):
    if loads_library:
        handle_faults_in_c()
    signal.raise_signal(signal.SIGSEGV)


@job(process=True)
def survive_fault_in_a_runner():
    signal.raise_signal(signal.SIGSEGV)


async def wait_for_bank(card):
    await asyncio.Event().wait()


@job
async def gather_payments(card):
    tasks = [asyncio.create_task(wait_for_bank(card), name=card) for _ in range(3)]
    await asyncio.gather(*tasks)


@job
async def block_the_loop(card):
    time.sleep(3600)


def slow_query():
    time.sleep(3600)


@job
async def query_on_the_loop():
    await sync_to_async(slow_query)()


@job
def query_in_a_thread():
    asyncio.run(sync_to_async(slow_query)())


@job(process=True)
def query_in_a_runner():
    asyncio.run(sync_to_async(slow_query)())


@job(process=True)
def hold_the_gil():
    print("holds the GIL", flush=True)
    ctypes.PyDLL(None).open(b"fifo", os.O_RDONLY)


@job
def signal_a_fork():
    in_worker = signal.getsignal(signal.SIGUSR1)
    if not (pid := os.fork()):
        signal.raise_signal(signal.SIGUSR1)
        os._exit(signal.getsignal(signal.SIGUSR1) is in_worker)
    return os.waitpid(pid, 0)[1]


def receive_signals_at_once():
    numbers = range(signal.SIGRTMIN + 12, signal.SIGRTMIN + 22)
    for number in numbers:
        signal.signal(number, lambda *_: None)

    def burst(*_):
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        for number in numbers:
            signal.raise_signal(number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        print("has survived the signals", flush=True)

    return burst


@job(process=True, max_attempts=1)
def receive_signals_in_a_runner():
    receive_signals_at_once()()


@job
def read_in_c_in_a_signalled_fork():
    if not (pid := os.fork()):
        reader, writer = os.pipe()

        def signal_and_write():
            for _ in range(20):
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
                threading.Event().wait(0.01)
            os.write(writer, b"ok")

        threading.Thread(target=signal_and_write).start()
        os._exit(ctypes.CDLL(None).read(reader, ctypes.create_string_buffer(2), 2) != 2)
    return os.waitpid(pid, 0)[1]


class HangingHandler(logging.Handler):
    def emit(self, record):
        if "outcome=" in record.getMessage():
            pathlib.Path("hangs").touch()
            threading.Event().wait()
"""

ABORT_HANDLER_IN_C = "libc = ctypes.CDLL(None); libc.signal(signal.SIGABRT, libc.getpid)"

#: Makes the worker wait for a runner's stack without end, and a runner say when it has answered.
REPORT_RUNNERS_ANSWERS = """
from django_backwave.features.runners import runner, shared_memory

runner.LIVE_STACK_TIMEOUT_SECONDS = 3600
shared_memory.SharedPage.write_stack = lambda *_: print("runner answers", flush=True)
"""

#: Runs a worker inside a program that goes on, and prints what the worker has left behind.
CALL_COMMAND = """
import faulthandler, io, json, signal, sys

import django
from django.core.management import call_command

from django_backwave import system


def state():
    numbers = (*system.CRASH_SIGNALS, signal.SIGUSR1)
    handlers = [(signal.getsignal(each), system.signal_handler_address(each)) for each in numbers]
    return faulthandler.is_enabled(), handlers


django.setup()
before, sys.stderr = state(), io.StringIO()
call_command("backwave_worker", drain=True)
print("is_restored", json.dumps(state() == before))
signal.raise_signal(signal.SIGSEGV) if sys.argv[1:] else None
"""


def make_project(folder, *, at_import=""):
    project = Project(folder)
    project.write("shop/jobs.py", JOBS + at_import)
    return project


def enqueue_in_shop(handler, *args, **options):
    payload = json.dumps({"args": args, "kwargs": {}})
    return ready_job(now=None, name=f"shop.jobs.{handler}", payload=payload, **options)


def request_stacks_until(process, *parts):
    """Send SIGUSR1 until each part is in the output. A handler may not have reached its wait at first."""
    process.wait_for("action=worker_started")
    wait_until(lambda: process.send(signal.SIGUSR1) or all(map(process.lines_with, parts)), what=process)


# Crashes.


def test_crash_prints_the_stack_and_its_signal_is_stored(tmp_path):
    job = enqueue_in_shop("crash", max_attempts=1)
    with make_project(tmp_path).manage("backwave_worker", "--processes", "1") as process:
        assert wait_for_state(job, JobState.DEAD_LETTERED).cause == "lease lapsed"
        process.wait_for("shop/jobs.py", "in crash")

    given_up, killed = why(job.pk).reasons
    assert (given_up.code, given_up.values["error"]) == ("given-up", "AttemptAbandoned")
    assert (killed.code, killed.values) == ("worker-killed", {"signal": "SIGSEGV"})
    assert "memory" not in killed.remedy


def test_show_and_why_name_an_outside_sigkill(tmp_path):
    job = enqueue("kill_own_process", tmp_path / "journal", max_attempts=1)
    with worker("--processes", "1"):
        wait_for_state(job, JobState.DEAD_LETTERED)

    for command in (["why"], ["jobs", "show"]):
        _, text = call_backwave_command(*command, str(job.pk))
        assert "died of the signal SIGKILL" in text
        assert "may have run out of memory" in text


def test_supervisors_own_kill_is_not_blamed_on_a_signal(monkeypatch):
    monkeypatch.setattr(supervisor, "max_stop_seconds", lambda _: 0.0)
    monkeypatch.setattr(supervisor, "KILL_GRACE_SECONDS", 0.0)
    job = claimed_job()
    send_name = f"os.write(int(os.environ['BACKWAVE_LINE']), b'started {WORKER}\\n')"
    child = f"import os, time; {send_name}; time.sleep(600)"
    running = supervisor.Supervisor(
        1, [sys.executable, "-c", child], using="default", lease=60.0, shutdown_timeout=0.0
    )
    monkeypatch.setattr(supervisor.Supervisor, "orphaned", property(lambda self: self._any_child_started))

    running.run()

    assert wait_until(Attempt.objects.first).message == KILLED_BY_SUPERVISOR_MESSAGE
    assert why(job.job_id).reasons[-1].values == {"signal": None}


def test_library_that_handles_faults_keeps_its_handler_in_workers_and_runners(tmp_path):
    jobs = [enqueue_in_shop("survive_fault"), enqueue_in_shop("survive_fault_in_a_runner", max_attempts=1)]
    project = make_project(tmp_path, at_import="handle_faults_in_c()")
    with project.manage("backwave_worker", "--drain") as process:
        assert process.wait() == 0

    assert not process.lines_with("Fatal Python error")
    for job in jobs:
        wait_for_state(job, JobState.SUCCEEDED)


def test_projects_own_faulthandler_file_gets_the_crash(tmp_path):
    enqueue_in_shop("crash")
    project = make_project(tmp_path, at_import="import faulthandler; faulthandler.enable(open('crash', 'w'))")
    with project.manage("backwave_worker") as process:
        assert process.wait() == -signal.SIGSEGV

    assert "in crash" in (tmp_path / "crash").read_text()


@pytest.mark.parametrize(
    "handler",
    ["signal.signal(signal.SIGABRT, print)", "signal.signal(signal.SIGFPE, print)", ABORT_HANDLER_IN_C],
    ids=["abort", "fault", "abort in C"],
)
def test_crash_stack_survives_a_handler_that_needs_no_protection(tmp_path, handler):
    in_runner = enqueue_in_shop("crash_in_a_runner", max_attempts=1)
    with make_project(tmp_path, at_import=handler).manage("backwave_worker", "--poll", "0.1") as process:
        wait_for_state(in_runner, JobState.DEAD_LETTERED)
        assert "in crash_in_a_runner" in Attempt.objects.get().traceback

        enqueue_in_shop("crash")
        process.wait_for("shop/jobs.py", "in crash")


@pytest.mark.parametrize("handler", ["signal.SIG_DFL", "print"])
def test_call_command_restores_the_signals(tmp_path, handler):
    program = CALL_COMMAND.replace(
        "django.setup()", f"django.setup(); signal.signal(signal.SIGUSR1, {handler})"
    )
    (project := make_project(tmp_path)).write("manage.py", program)
    with project.manage() as process:
        process.wait_for("is_restored true")


def test_crash_is_printed_if_stderr_has_no_descriptor(tmp_path):
    enqueue_in_shop("crash")
    (project := make_project(tmp_path)).write("manage.py", CALL_COMMAND)
    with project.manage() as process:
        process.wait_for("shop/jobs.py", "in crash")


def test_library_that_a_job_loads_keeps_its_handler_after_call_command(tmp_path):
    enqueue_in_shop("survive_fault", True)
    (project := make_project(tmp_path)).write("manage.py", CALL_COMMAND)
    with project.manage("then-fault") as process:
        assert process.wait() == 0

    assert process.lines_with("is_restored")
    assert not process.lines_with("Fatal Python error")


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("start", ["fork", "fresh"])
def test_many_signals_at_once_overflow_no_signal_stack(tmp_path, start):
    """Each pending signal takes a frame on the alternate stack that `faulthandler` has set up."""
    job = enqueue_in_shop("receive_signals_in_a_runner", max_attempts=1)
    at_import = f"""
from django.conf import settings
settings.BACKWAVE = getattr(settings, "BACKWAVE", {{}}) | {{"RUNNER_START": "{start}"}}
signal.signal(signal.SIGUSR2, receive_signals_at_once())
"""
    with make_project(tmp_path, at_import=at_import).manage("backwave_worker") as process:
        wait_for_state(job, JobState.SUCCEEDED)
        process.send(signal.SIGUSR2)
        wait_until(lambda: len(process.lines_with("has survived the signals")) == 2, what=process)


# SIGUSR1.


@pytest.mark.parametrize("form", [[], ["--processes", "1"]], ids=["alone", "supervised"])
def test_sigusr1_logs_where_each_kind_of_job_waits_while_all_slots_are_busy(tmp_path, form):
    handlers = ["wait_for_go_file", "await_go_file", "wait_for_go_file_in_a_runner"]
    with worker("--poll", "0.1", "--concurrency", "3", *form) as process:
        held = [start_blocking_job(tmp_path / f"private-{name}", name) for name in handlers]

        request_stacks_until(process, "running=3", *(f", in {name}" for name in handlers))

        for each in held:
            assert process.lines_with("action=job_running", f"job={each.job.pk}")
            each.go()
            assert wait_for_state(each.job, JobState.SUCCEEDED).attempt == 1
        assert not process.lines_with("private-")
        assert not process.lines_with("manage.py")


def test_sigusr1_shows_an_async_jobs_tasks_and_a_blocked_loop_without_values(tmp_path):
    enqueue_in_shop("gather_payments", "private-card")
    with make_project(tmp_path).manage("backwave_worker", "--poll", "0.1") as process:
        request_stacks_until(process, "in gather_payments", "3 of its 4 tasks", "in wait_for_bank")
        enqueue_in_shop("block_the_loop", "private-card")
        request_stacks_until(process, "running=2", "time.sleep(3600)")

        assert not process.lines_with("private-card")


@pytest.mark.parametrize("handler", ["query_on_the_loop", "query_in_a_thread", "query_in_a_runner"])
def test_sigusr1_shows_the_call_under_sync_to_async(tmp_path, handler):
    enqueue_in_shop(handler)
    with make_project(tmp_path).manage("backwave_worker") as process:
        request_stacks_until(process, f"in {handler}", "Its sync_to_async() call", "in slow_query")


def test_stuck_runner_does_not_delay_the_request_to_the_next(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    enqueue_in_shop("hold_the_gil")
    project = make_project(tmp_path, at_import=REPORT_RUNNERS_ANSWERS)
    with project.manage("backwave_worker", "--poll", "0.1", "--concurrency", "2") as process:
        process.wait_for("holds the GIL")
        try:
            start_blocking_job(tmp_path / "held", "wait_for_go_file_in_a_runner")
            process.send(signal.SIGUSR1)
            process.wait_for("runner answers")
        finally:
            (tmp_path / "fifo").write_bytes(b"")


def test_sigusr1_is_answered_while_a_log_handler_hangs_the_reporter(tmp_path):
    enqueue_in_shop("gather_payments", "card")
    enqueue("fail", "boom")
    hanging = "logging.getLogger('django_backwave').addHandler(HangingHandler())"
    with make_project(tmp_path, at_import=hanging).manage("backwave_worker") as process:
        wait_until((tmp_path / "hangs").exists)
        wait_until(lambda: process.send(signal.SIGUSR1) or process.lines_with("in wait_for_bank"))


def test_sigusr1_is_answered_at_verbosity_0(tmp_path):
    with Project(tmp_path).manage("backwave_worker", "--poll", "0.1", "--verbosity", "0") as process:
        start_blocking_job(tmp_path / "held")
        process.send(signal.SIGUSR1)
        process.wait_for("in wait_for_go_file")


def test_sigusr1_is_answered_through_a_supervisor_that_is_stopping(tmp_path):
    with worker("--poll", "0.1", "--processes", "1", "--shutdown-timeout", "600") as process:
        held = start_blocking_job(tmp_path / "held")
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        process.send(signal.SIGUSR1)
        process.wait_for("in wait_for_go_file")
        held.go()


@pytest.mark.parametrize(
    ("code", "outputs"),
    [
        (
            "signal.signal(signal.SIGUSR1, lambda *_: os.write(2, b'reopened\\n'))",
            ["reopened", "action=running_jobs"],
        ),
        ("import faulthandler; faulthandler.register(signal.SIGUSR1)", ["most recent call first"]),
    ],
    ids=["python", "faulthandler"],
)
def test_projects_own_sigusr1_handler_keeps_working(tmp_path, code, outputs):
    with make_project(tmp_path, at_import=code).manage("backwave_worker") as process:
        request_stacks_until(process, *outputs)  # faulthandler prints nothing in a thread that is starting


def test_supervisor_keeps_sigusr1_to_itself_if_the_project_handles_it(tmp_path):
    handling = """
import os, signal

signal.signal(signal.SIGUSR1, lambda *_: os.write(2, b"handled in %d\\n" % os.getpid()))
"""
    (project := Project(tmp_path)).write("config/settings.py", FILES["config/settings.py"] + handling)
    with project.manage("backwave_worker", "--processes", "1") as process:
        process.wait_for("action=worker_started")
        # Many, because a supervisor passes none on until it has heard from its worker.
        wait_until(lambda: process.send(signal.SIGUSR1) or len(process.lines_with("handled in")) >= 20)
        process.send(signal.SIGTERM)
        assert wait_for_exit_code(process) == 0

    assert {line.split()[-1] for line in process.lines_with("handled in")} == {str(process.pid)}


@pytest.mark.parametrize("name", ["signal_a_fork", "read_in_c_in_a_signalled_fork"])
def test_sigusr1_to_a_fork_disturbs_neither_it_nor_the_worker(tmp_path, name):
    job = enqueue_in_shop(name)
    with make_project(tmp_path).manage("backwave_worker", "--drain") as process:
        assert wait_for_exit_code(process) == 0

    assert wait_for_state(job, JobState.SUCCEEDED).output == 0
    assert not process.lines_with("action=running_jobs")
