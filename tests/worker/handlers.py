"""What the workers run here. Handlers tell what they do in a journal, a file that outlives them.

Most wait for a file to appear, so that a test decides when they go on.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging.config
import multiprocessing
import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connection

from django_backwave import GiveUp, JobHandle, Snooze, Stopped, job
from django_backwave.exceptions import WaitTimeout
from tests.app.models import Entry
from tests.support.processes import WAITING_SHELL_SCRIPT, append_line, read_journal


@job
def write_to_journal(journal: str, line: str) -> str:
    """Do one small thing."""
    append_line(journal, line)
    return line


@job
def write_to_journal_slowly(journal: str, line: str) -> str:
    """Take twenty milliseconds for it."""
    threading.Event().wait(0.02)
    append_line(journal, line)
    return line


@job(takes_context=True)
def wait_for_go_file(context, folder: str) -> int:
    """Go on once the file `go` exists, whatever anybody says; return the attempt's number."""
    _block_until_go_file(context, folder, obedient=False)
    return context.attempt


@job(takes_context=True)
def wait_for_go_file_or_stop(context, folder: str) -> int:
    """Go on once the file `go` exists, or stop when told to."""
    _block_until_go_file(context, folder, obedient=True)
    return context.attempt


@job(takes_context=True, process=True)
def wait_for_go_file_in_a_runner(context, folder: str) -> None:
    _block_until_go_file(context, folder, obedient=False)


@job(takes_context=True, atomic=True)
def wait_for_go_file_atomically(context, folder: str) -> None:
    _block_until_go_file(context, folder, obedient=False)


@job(takes_context=True, steps=["wait"])
def wait_for_go_file_in_a_step(context, folder: str) -> None:
    context.step("wait", lambda: _block_until_go_file(context, folder, obedient=False))


@job(takes_context=True)
async def await_go_file(context, folder: str) -> None:
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    while not (Path(folder) / "go").exists():
        await asyncio.sleep(0.01)


@job(takes_context=True)
async def await_go_file_or_stop(context, folder: str) -> None:
    try:
        await await_go_file.func(context, folder)
    except asyncio.CancelledError:
        context.raise_if_stopped()
        raise


@job(takes_context=True)
async def await_go_file_or_snooze(context, folder: str) -> None:
    try:
        await await_go_file.func(context, folder)
    except asyncio.CancelledError:
        raise Snooze(3600) from None


@job
def wait_for_job(journal: str, job_id: str) -> Any:
    append_line(journal, "waiting")
    try:
        return JobHandle(id=job_id, queue="default", name=write_to_journal.job_name).wait(timeout=3600)
    except Stopped as stopped:
        append_line(journal, f"stopped: {stopped.reason.name}")
        raise


@job(takes_context=True)
def wait_for_job_in_cleanup(context, journal: str, job_id: str, notices_by: str) -> None:
    handle = JobHandle(id=job_id, queue="default", name=write_to_journal.job_name)
    append_line(journal, "working")
    try:
        if notices_by == "wait":
            handle.wait()
        while not (notices_by == "cancel_requested" and context.cancel_requested):
            if notices_by == "raise_if_stopped":
                context.raise_if_stopped()
            time.sleep(0.01)
    finally:
        try:
            handle.wait(timeout=0.2)
        except WaitTimeout:
            append_line(journal, "has waited")


@job(process=True)
def wait_for_job_in_a_runner(journal: str, job_id: str) -> Any:
    return wait_for_job.func(journal, job_id)


@job
async def wait_for_job_from_async(journal: str, job_id: str) -> Any:
    return await sync_to_async(wait_for_job.func)(journal, job_id)


@job(takes_context=True)
def lose_subprocess_after_go_file(context, folder: str) -> None:
    _block_until_go_file(context, folder, obedient=False)
    subprocess.run(["sh", "-c", "kill -TERM $$"], check=True)


@job(takes_context=True)
def wait_for_go_file_then_fail(context, folder: str) -> None:
    """Go on once the file `go` exists, whatever anybody says, and fail."""
    _block_until_go_file(context, folder, obedient=False)
    raise RuntimeError("it went wrong after all")


@job(takes_context=True)
def wait_in_first_attempt(context, folder: str) -> str:
    """Wait for the file `go` in the first attempt only."""
    append_line(Path(folder) / "journal", f"started {context.attempt} in {os.getpid()}")
    if context.attempt == 1:
        _wait_for_file(Path(folder) / "go")
    append_line(Path(folder) / "journal", f"ended {context.attempt}")
    return f"attempt {context.attempt}"


@job(takes_context=True)
def wait_for_lost_lease(context, folder: str) -> None:
    """Wait for the loss of the lease, note it, and then for the file `go`."""
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    while context.attempt == 1 and not context.lease_lost:
        threading.Event().wait(0.01)
    append_line(Path(folder) / "journal", f"ended {context.attempt}")
    if context.attempt == 1:
        _wait_for_file(Path(folder) / "go")


@job
def sleep_for_ever() -> None:
    """Hear nobody."""
    time.sleep(3600)


@job
def run_program(folder: str) -> None:
    """Wait for a program, and wrap its failure as libraries do."""
    try:
        subprocess.run(["sh", "-c", WAITING_SHELL_SCRIPT], cwd=folder, check=True)
    except subprocess.CalledProcessError as error:
        raise RuntimeError("the conversion has failed") from error


@job(process=True)
def run_program_in_a_runner(folder: str) -> None:
    """Do so in a process."""
    run_program.func(folder)


@job(process=True)
def hang_in_a_runner() -> None:
    """Hear no signal, so that the kill takes as long as it can."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    time.sleep(3600)


@job
def print_and_sleep() -> None:
    """Print a line, and never end."""
    print("said by the handler")  # noqa: T201
    time.sleep(3600)


@job(takes_context=True)
def kill_own_process(context, journal: str) -> None:
    """Take the whole process along."""
    append_line(journal, f"started {context.attempt}")
    os.kill(os.getpid(), signal.SIGKILL)


@job(takes_context=True)
def snooze(context, journal: str) -> None:
    """Come back in an hour."""
    append_line(journal, f"started {context.attempt}")
    raise Snooze(3600)


@job
def fail(message: str) -> None:
    """Fail."""
    raise ValueError(message)


@job
def configure_logging() -> None:
    """Do what many a library does."""
    logging.config.dictConfig({"version": 1})


@job(takes_context=True)
def configure_logging_and_hold(context, folder: str) -> None:
    """Do so, and go on once the file `go` exists."""
    configure_logging.func()
    _block_until_go_file(context, folder, obedient=False)


@job
def give_up(reason: str) -> None:
    """Never be tried again."""
    raise GiveUp(reason)


@job
def terminate_a_child() -> int | None:
    """Fork a process that sleeps, terminate it, and return how it ended; None if it did not."""
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(3600,))
    child.start()
    child.terminate()
    child.join(20)
    code = child.exitcode
    child.kill()
    return code


@job
def entry_exists(key: str) -> bool:
    """Return whether this handler sees a row."""
    return Entry.objects.filter(key=key).exists()


@job(takes_context=True)
def hold_a_connection(context, folder: str) -> None:
    """Use the database, and go on once the file `go` exists."""
    Entry.objects.count()
    _block_until_go_file(context, folder, obedient=False)


@job(atomic=True)
def write_and_enqueue(key: str) -> None:
    """Write a row, and leave a job that looks for it."""
    Entry.objects.create(key=key)
    entry_exists.enqueue(key)


def _read(number: int) -> bool:
    for each in range(100):
        with connection.cursor() as cursor:
            cursor.execute("SELECT %s", [1000 * number + each])
            if cursor.fetchone() != (1000 * number + each,):
                return False
    return True


@job
def read_in_forks() -> list[bool]:
    """Use the database, then let forked processes do so at once; return whether each got its answers."""
    _read(0)
    with multiprocessing.get_context("fork").Pool(3) as pool:
        return pool.map_async(_read, range(3)).get(timeout=20)


class _ConnectionClosedOnDeletion:
    """A driver's connection that takes leave of the server when it is freed, as mysqlclient's does."""

    def __init__(self, raw: Any, journal: str) -> None:
        self._raw, self._journal = raw, journal

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raw, name)

    def __del__(self) -> None:
        append_line(self._journal, f"freed in {os.getpid()}")


@job
def fork_beside_a_connection(journal: str) -> list[str]:
    """Fork a process while another thread has a connection; return what has befallen that meanwhile."""
    opened, forked = threading.Event(), threading.Event()

    def connect() -> None:
        connection.ensure_connection()
        connection.connection = _ConnectionClosedOnDeletion(connection.connection, journal)
        opened.set()
        forked.wait()

    thread = threading.Thread(target=connect)
    thread.start()
    opened.wait()
    child = multiprocessing.get_context("fork").Process(target=gc.collect)
    child.start()
    child.join()
    befallen = read_journal(journal)
    forked.set()
    thread.join()
    return befallen


@job
def kill_thread(name: str) -> None:
    """Let a thread of the worker die the next time that it runs Python code."""
    [thread] = [each for each in threading.enumerate() if each.name == name]
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(SystemExit))


@job
def kill_idle_threads() -> None:
    """Let all handlers' threads but this one die the next time that they get work."""
    for thread in threading.enumerate():
        if thread.name.startswith("backwave-handler") and thread is not threading.current_thread():
            ident = ctypes.c_ulong(thread.ident)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(SystemExit))


def _block_until_go_file(context, folder: str, *, obedient: bool) -> None:
    """Note the start and, once, that somebody asks to stop; return when the file `go` is there."""
    journal = Path(folder) / "journal"
    append_line(journal, f"started {context.attempt}")
    told = False
    while not (Path(folder) / "go").exists():
        if context.cancel_requested and not told:
            told = True
            append_line(journal, "told of the cancel")
        if obedient:
            context.raise_if_stopped()
        threading.Event().wait(0.01)


def _wait_for_file(path: Path) -> None:
    while not path.exists():
        threading.Event().wait(0.01)


@job(takes_context=True)
def report_attempt_number(context, seconds: float) -> list[int]:
    """Take so long, and return the attempt's number as the context and the result have it."""
    threading.Event().wait(seconds)
    return [context.attempt, context.task_result.attempts]
