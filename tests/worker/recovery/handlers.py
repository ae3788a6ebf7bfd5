"""Handlers that ignore a lost lease, hold the GIL, or leave processes behind."""

from __future__ import annotations

import asyncio
import ctypes
import os
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

from django.db.models import F

from django_backwave import JobContext, job
from django_backwave.worker import worker as worker_module
from tests.app.models import Account, Entry
from tests.support.processes import append_line, wait_until


def _work_until_lease_is_lost(context: JobContext, folder: str) -> str:
    """In the first attempt, see the lost lease, wait for the file `go`, and return as if all were done."""
    journal = Path(folder) / "journal"
    append_line(journal, f"started {context.attempt}")
    if context.attempt > 1:
        return "all"
    wait_until(lambda: context.lease_lost)
    append_line(journal, "saw the loss")
    wait_until((Path(folder) / "go").exists)
    append_line(journal, f"still lost: {context.lease_lost}")
    return "half"


def _write_entry(context: JobContext, folder: str) -> str:
    done = _work_until_lease_is_lost(context, folder)
    Entry.objects.create(key=f"{Path(folder).name} {context.attempt}", value=done)
    return done


def _in_atomic_block(context: JobContext, folder: str) -> None:
    with context.atomic() as completion:
        completion.output = _write_entry(context, folder)


def _in_step(context: JobContext, folder: str) -> str:
    return context.step("work", _work_until_lease_is_lost, context, folder)


def _in_atomic_step(context: JobContext, folder: str) -> str:
    return context.step("work", _write_entry, context, folder, atomic=True)


def _in_loop(context: JobContext, folder: str, *, atomic: bool = False) -> str:
    """Loop over one row, and return "half" if an earlier attempt has been recorded for it."""
    work, done = _write_entry if atomic else _work_until_lease_is_lost, ["half"]
    context.each("work", Account.objects.all(), lambda _: done.append(work(context, folder)), atomic=atomic)
    return done[-1]


def _in_atomic_loop(context: JobContext, folder: str) -> str:
    return _in_loop(context, folder, atomic=True)


def _in_once_block(context: JobContext, folder: str) -> str:
    with context.once("work") as once:
        if not once.done:
            once.result = _work_until_lease_is_lost(context, folder)
    return once.result


#: Each way to record work: its function, and the options that its job needs.
WAYS_TO_RECORD: dict[str, tuple[Callable[[JobContext, str], str | None], dict[str, object]]] = {
    "outcome": (_work_until_lease_is_lost, {}),
    "atomic_job": (_write_entry, {"atomic": True}),
    "atomic_block": (_in_atomic_block, {}),
    "step": (_in_step, {"steps": ["work"]}),
    "atomic_step": (_in_atomic_step, {"steps": ["work"]}),
    "loop": (_in_loop, {"steps": ["work"]}),
    "atomic_loop": (_in_atomic_loop, {"steps": ["work"]}),
    "once": (_in_once_block, {}),
}


def _declare_job(way: str, place: str) -> None:
    function, options = WAYS_TO_RECORD[way]

    def handler(context, folder: str):
        return function(context, folder)

    handler.__name__ = handler.__qualname__ = name = f"{way}_in_{place}"
    globals()[name] = job(takes_context=True, process=place == "runner", **options)(handler)


for _way in WAYS_TO_RECORD:
    _declare_job(_way, "thread")
    _declare_job(_way, "runner")


@job(takes_context=True)
async def await_cancellation(context, folder: str) -> None:
    """In the first attempt, wait to be cancelled, and then return as if all were done."""
    journal = Path(folder) / "journal"
    append_line(journal, f"started {context.attempt}")
    try:
        await asyncio.sleep(3600 if context.attempt == 1 else 0)
    except asyncio.CancelledError:
        append_line(journal, "cancelled")


@job(takes_context=True, process=True)
def hang_in_a_runner(context, folder: str) -> None:
    """Never end in the first attempt, and write the runner's id to the file `pid`."""
    append_line(Path(folder) / "pid", str(os.getpid()))
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    time.sleep(3600 if context.attempt == 1 else 0)


@job(takes_context=True)
def hold_the_gil(context, folder: str) -> None:
    """Hold the GIL until a byte arrives in the pipe `go`."""
    pipe = os.open(Path(folder) / "go", os.O_RDWR)
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    ctypes.PyDLL(None).read(pipe, ctypes.create_string_buffer(1), 1)


@job(takes_context=True)
def outlive_a_fork(context, folder: str) -> None:
    """Fork a process that ends at once, and go on when the file `go` exists."""
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    wait_until((Path(folder) / "go").exists)


@job(takes_context=True)
def hang_beside_a_daemon(context, folder: str) -> None:
    """In the first attempt, start a program that sheds its parent, session and environment, and never end."""
    if context.attempt == 1:
        command = ["/bin/sh", "-c", "sleep 600 & echo $! > pid"]
        subprocess.run(
            command, cwd=folder, env={}, start_new_session=True, stderr=subprocess.DEVNULL, check=True
        )
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    time.sleep(3600 if context.attempt == 1 else 0)


@job(takes_context=True)
def wait_in_a_query(context, folder: str) -> None:
    """Add a cent to each account, in one statement that waits for their locks."""
    append_line(Path(folder) / "journal", f"started {context.attempt}")
    Account.objects.update(cents=F("cents") + 1)


@job(takes_context=True, process=True)
def hang_beside_a_daemon_in_a_runner(context, folder: str) -> None:
    hang_beside_a_daemon.func(context, folder)


@job
def start_subprocesses_just_before_the_exit(folder: str) -> None:
    """Hang, and try each way to start a program once the worker has shortened the lease."""
    shorten = worker_module.shorten_leases_before_exit

    def touch(name: str) -> list[str]:
        return ["/usr/bin/touch", f"{folder}/{name}.ran"]

    starts = [
        lambda: subprocess.call(touch("subprocess")),
        lambda: os.system(" ".join(touch("system"))),  # noqa: S605
        lambda: os.waitpid(os.posix_spawn("/usr/bin/touch", touch("posix_spawn"), {}), 0),
        lambda: os.spawnv(os.P_WAIT, "/usr/bin/touch", touch("fork")),  # noqa: S606
    ]

    def shorten_and_start(*arguments) -> None:
        shorten(*arguments)
        for thread in [threading.Thread(target=start) for start in starts]:
            thread.start()
            thread.join(0.3)

    worker_module.shorten_leases_before_exit = shorten_and_start
    append_line(Path(folder) / "journal", "started 1")
    time.sleep(3600)
