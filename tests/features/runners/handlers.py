"""Handlers with `process=True`, for a worker with `BACKWAVE_TEST_MODULES=tests.features.runners.handlers`.

BACKWAVE_TEST_KILL_AFTER   seconds from a request to stop until the kill
BACKWAVE_TEST_FOLDER_OF    a folder: runners write to its `runners`, and read `deploy` as their new code
"""

from __future__ import annotations

import atexit
import ctypes
import multiprocessing
import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

from django.conf import settings
from django.db import connection, transaction
from django.dispatch import receiver
from django.tasks.signals import task_finished

from django_backwave import GiveUp, Limit, Retry, SlowDown, Snooze, job
from django_backwave.core.driver import held_attempts
from django_backwave.features.runners import fork_server, parent_execution, parent_watchdog, pool, runner
from django_backwave.signals import job_retrying, job_stale, runner_started, runner_stopping
from django_backwave.worker import heartbeat
from tests.app.models import Entry
from tests.support.processes import append_line, wait_until

FOLDER = Path(os.environ["BACKWAVE_TEST_FOLDER_OF"])

settings.BACKWAVE |= {"MAX_OUTPUT": 2**21, "MAX_PAYLOAD": 2**21}
held_attempts.TIMEOUT_GRACE = 60.0  # a slow machine must not give a handler up before its kill
parent_execution.KILL_AFTER_SECONDS = float(os.environ.get("BACKWAVE_TEST_KILL_AFTER", "0.3"))
parent_watchdog.KILL_MARGIN_SECONDS = float(os.environ.get("BACKWAVE_TEST_MARGIN", "60"))
pool.RUNNER_IDLE_SECONDS = float(os.environ.get("BACKWAVE_TEST_IDLE_FOR", "300"))
pool.START_TIMEOUT_SECONDS = float(os.environ.get("BACKWAVE_TEST_START_WITHIN", "120"))
fork_server.FORK_TIMEOUT_SECONDS = float(os.environ.get("BACKWAVE_TEST_FORK_WITHIN", "60"))
runner.UNWIND_TIMEOUT_SECONDS = float(os.environ.get("BACKWAVE_TEST_UNWIND_WITHIN", "0.5"))
heartbeat.WORKER_ROW_WRITE_SECONDS = float(os.environ.get("BACKWAVE_TEST_ANNOUNCE_EVERY", "10"))
heartbeat.LATE_HANDLER_SECONDS = float(os.environ.get("BACKWAVE_TEST_LATE", "60"))
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


@receiver(runner_started)
def _on_runner_started(**_):
    append_line(FOLDER / "runners", f"started {os.getpid()}")
    # Libraries send their last traces at the exit.
    atexit.register(append_line, FOLDER / "atexit", str(os.getpid()))
    if (FOLDER / "refuse").exists():
        raise RuntimeError("no licence")
    if (FOLDER / "hang").exists():
        wait_in_recv()


@receiver(runner_stopping)
def _on_runner_stopping(**_):
    append_line(FOLDER / "runners", f"stopping {os.getpid()}")
    raise RuntimeError("this harms nothing")


@receiver(task_finished)
def _on_task_finished(task_result, **_):
    append_line(FOLDER / "signals", f"finished {task_result.id} {task_result.status}")


@receiver(job_retrying)
def _on_job_retrying(job_id, error, **_):
    append_line(FOLDER / "signals", f"retrying {job_id} {type(error).__name__}")


@receiver(job_stale)
def _on_job_stale(job_id, **_):
    append_line(FOLDER / "signals", f"stale {job_id}")


def wait_in_recv():
    near, _far = socket.socketpair()
    near.recv(1)


def sleep_in_c():
    signal.signal(signal.SIGUSR2, lambda *_: None)  # as some libraries do
    ctypes.CDLL(None).sleep(600)  # returns at any signal that has a handler


def sleep_in_c_ignoring_signals():
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, lambda *_: None)
    ctypes.CDLL(None).sleep(600)


def start_programs_that_commit_at_eof():
    """Each leaves a file when its input ends, as a loader would commit. They ignore SIGHUP, as with nohup."""
    loader = ["sh", "-c", f"trap '' HUP; read line; : > '{FOLDER}/loaded'"]
    code = "import subprocess as s, sys; s.Popen(sys.argv[1:], stdin=s.PIPE, process_group=0).wait()"
    feeder = [sys.executable, "-IS", "-c", code, *loader]
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, process_group=group)
        for command, group in [(loader, None), *[(loader, 0), (feeder, 0)] * 4]
    ]
    started[-1].wait()
    (FOLDER / "loaded").touch()


def hold_the_gil():
    return sum(range(10**13))


def crash():
    ctypes.string_at(0)


def allocate_memory():
    held = [b"x" * 2**24 for _ in range(12)]
    while len(held) < 96:
        held.append(b"x" * 2**24)
        time.sleep(0.05)
    wait_in_recv()


def exit_process():
    os._exit(3)


def sleep_in_the_database():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(600)" if connection.vendor == "postgresql" else "SELECT sleep(600)")


def _start_subprocesses(name, *, own_group=False):
    groups = [None, 0] if own_group and sys.platform == "linux" else [None]
    programs = [subprocess.Popen(["sleep", "600"], process_group=group).pid for group in groups]
    append_line(FOLDER / name, " ".join(map(str, [os.getpid(), *programs])))


def _trigger_named_fault(name, how):
    _start_subprocesses(name)
    globals()[how]()


@job(process=True, takes_context=True, retry_on=(KeyError,))
def trigger_fault(context, name, how):
    context.progress(1, 2, how)
    _trigger_named_fault(name, how)


@job(process=True, max_memory=200)
def exceed_max_memory(name):
    _trigger_named_fault(name, "allocate_memory")


@job(process=True, takes_context=True, steps=["convert"])
def hang_in_step_with_temp_folder(context, how):
    def convert():
        with (
            tempfile.TemporaryDirectory(dir=FOLDER, prefix="document"),
            suppress(*[BaseException] * (how == "catches")),
        ):
            Entry.objects.create(key=how)
            _start_subprocesses(how)
            subprocess.run(["sleep", "600"], check=False) if how == "program" else wait_in_recv()

    context.step("convert", convert, atomic=how == "atomic")


@job(process=True)
def start_subprocesses_and_fail():
    _start_subprocesses("left", own_group=True)
    raise subprocess.TimeoutExpired("wrapper", 1)


def _start_memory_hog():
    code = "import sys; held = b'x' * 300 * 2**20; sys.stdin.read()"
    program = subprocess.Popen(
        [sys.executable, "-IS", "-c", code], stdin=subprocess.PIPE, start_new_session=True
    )
    _wait_for_go_file()
    program.communicate()


@job(process=True, max_memory=200, count_programs=True)
def run_counted_large_subprocess():
    _start_memory_hog()


@job(process=True, max_memory=200)
def run_uncounted_large_subprocess():
    _start_memory_hog()


@job(process=True, max_memory=5)
def do_nothing_with_tiny_max_memory():
    pass


@job(process=True, atomic=True)
def write_and_trigger_fault_atomically(name, how):
    Entry.objects.create(key=name)
    _trigger_named_fault(name, how)


@job(process=True, atomic=True)
def write_and_sleep_atomically(name, seconds):
    Entry.objects.create(key=name)
    time.sleep(seconds)


@job(process=True, atomic=True)
def dies_at_commit(name, when):
    """Die just `before` or `after` the COMMIT, or `later`, in an `on_commit` function."""
    Entry.objects.create(key=name)
    commit = connection._commit

    def dying():
        if when == "after":
            commit()
        exit_process()

    if when == "later":
        transaction.on_commit(exit_process)
    else:
        connection._commit = dying


@job(process=True, atomic=True)
def sleep_after_commit(seconds):
    transaction.on_commit(lambda: (time.sleep(seconds), append_line(FOLDER / "after", "done")))


def _wait_for_go_file():
    wait_until((FOLDER / "go").exists)


@job(process=True, atomic=True)
def waits_after_commit():
    transaction.on_commit(_wait_for_go_file)


@job(atomic=True)
def waits_after_commit_in_thread():
    transaction.on_commit(_wait_for_go_file)


@job(takes_context=True)
def waits_after_its_block_in_thread(context):
    with context.atomic():
        pass
    _wait_for_go_file()


@job(process=True, takes_context=True)
def hold_the_gil_for(context, seconds):
    ctypes.PyDLL(None).sleep(seconds)
    context.raise_if_stopped()


@job(process=True, takes_context=True)
def hangs_after_its_success(context, name):
    with context.atomic():
        Entry.objects.create(key=name)
    _start_subprocesses(name, own_group=True)
    wait_in_recv()


@job(process=True, takes_context=True)
def run_until_stopped(context, name):
    _start_subprocesses(name, own_group=True)
    while True:
        context.raise_if_stopped()
        time.sleep(0.01)


def _wait_for_go_file_and_measure_pauses(name):
    """Go on until the file `go` exists, and return the longest pause."""
    append_line(FOLDER / name, str(os.getpid()))
    longest, last = 0.0, time.monotonic()
    while not (FOLDER / "go").exists():
        time.sleep(0.02)
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
    return longest


@job(process=True)
def measure_longest_pause(name):
    return _wait_for_go_file_and_measure_pauses(name)


@job
def measure_longest_pause_in_thread(name):
    return _wait_for_go_file_and_measure_pauses(name)


@job(process=True)
def report_process_and_thread():
    return {"pid": os.getpid(), "main": threading.current_thread() is threading.main_thread()}


@job(process=True)
def echo(text):
    sys.stderr.write(f"echo of {len(text)}\n")
    return text


@job(process=True, takes_context=True, limit=Limit("apart", at_once=1))
def use_each_context_feature(context, text, entry: Entry):
    context.tag("seen", "yes")
    context.progress(3, 3, "\N{GRINNING FACE}" * 200)
    with context.once("effect") as once:
        once.result = once.first
    with context.atomic() as done:
        Entry.objects.create(key=f"after {entry.key}")
        parents = [parent.output for parent in context.parents()]
        done.output = [text, once.result, context.fence > 0, parents, echo.enqueue("child").id]


@job(process=True, backoff=lambda error, _: error.args[0])
def raise_named_error(what):
    kinds = {"snooze": Snooze, "slow": SlowDown, "retry": Retry, "exit": SystemExit, "own": ValueError}
    raise GiveUp("no use") if what == "give up" else kinds[what](5000)


@job(process=True)
def use_forked_children():
    with multiprocessing.get_context("fork").Pool(2) as workers:
        sizes = workers.map(len, ["a", "bc"])
    if (child := os.fork()) == 0:
        return "the fork's output"
    os.waitpid(child, 0)
    return sizes


def _collect_fork_exit_codes():
    codes = []
    for error in (ValueError("in the fork"), SystemExit(3), SystemExit("the fork's words"), SystemExit()):
        if (child := os.fork()) == 0:
            raise error
        codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return codes


@job(process=True)
def report_exit_codes_of_forks():
    return _collect_fork_exit_codes()


@job
def report_exit_codes_of_forks_in_thread():
    return _collect_fork_exit_codes()


class SoftLimit(Exception):
    """What a timer raises."""


def _raise_soft_limit(*_):
    raise SoftLimit


@job(process=True)
def interrupt_waits_with_sigalrm():
    signal.signal(signal.SIGALRM, _raise_soft_limit)
    interrupted = []
    for name, wait in (("sleep", lambda: time.sleep(600)), ("recv", wait_in_recv)):
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            wait()
        except SoftLimit:
            interrupted.append(name)
    return interrupted


@job(process=True)
def change_signals_and_directory():
    for number in (signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
        signal.signal(number, _raise_soft_limit)
    signal.setitimer(signal.ITIMER_REAL, 600)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])
    signal.raise_signal(signal.SIGUSR1)
    os.chdir(FOLDER)


@job(process=True)
def report_signal_state():
    assert not FOLDER.samefile(Path.cwd())
    os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGUSR1)
    defaults = [
        signal.getsignal(signal.SIGALRM) is signal.SIG_DFL,
        signal.getsignal(signal.SIGUSR1) is not _raise_soft_limit,
    ]
    return [defaults, signal.getitimer(signal.ITIMER_REAL)[0], list(signal.pthread_sigmask(0, []))]


@job(process=True)
def report_database_setting(name):
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting(%s)", [name])
        return [cursor.fetchone()[0], bool(connection.pool)]


_kept = []


@job(process=True)
def allocate_and_keep_memory(megabytes):
    _kept.append(b"x" * megabytes * 2**20)
    return os.getpid()


@job(process=True, max_memory=200)
def report_pid_with_max_memory():
    return os.getpid()


if (FOLDER / "deploy").exists():
    exec((FOLDER / "deploy").read_text())  # noqa: S102
else:

    @job(process=True)
    def changed_by_deploy():
        return "old"

    @job(process=True)
    def removed_by_deploy():
        pass
