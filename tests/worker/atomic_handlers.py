"""Atomic jobs, and handlers with marks, for real workers. Load with BACKWAVE_TEST_MODULES."""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from django.contrib.auth.models import Permission
from django.db import IntegrityError, connection, transaction

from django_backwave import GiveUp, Snooze, job
from tests.app.models import Entry
from tests.support.processes import append_line


def _write_attempt_entry(context, folder: str) -> None:
    """Write a row that the attempt's number tells apart, and tell it in the journal."""
    Entry.objects.create(key=f"{context.job_id} {context.attempt}", value="written")
    append_line(Path(folder) / "journal", f"started {context.attempt}")


def _wait_for_file(path: Path) -> None:
    while not path.exists():
        threading.Event().wait(0.01)


def _block_first_attempt(context, folder: str) -> None:
    """Wait for the file `go`; only the first attempt does."""
    if context.attempt == 1:
        _wait_for_file(Path(folder) / "go")


@job(name="atomic.write_and_wait", atomic=True, takes_context=True)
def write_and_wait(context, folder: str) -> str:
    """Write, and wait within the transaction."""
    _write_attempt_entry(context, folder)
    _block_first_attempt(context, folder)
    append_line(Path(folder) / "journal", f"ended {context.attempt}")
    return f"attempt {context.attempt}"


@job(name="atomic.write_in_block", takes_context=True)
def write_in_block(context, folder: str, then: str = "") -> str:
    """Write in a block, and do something after it."""
    with context.atomic() as done:
        _write_attempt_entry(context, folder)
        _block_first_attempt(context, folder)
        done.output = f"attempt {context.attempt}"
    append_line(Path(folder) / "journal", f"after the block {context.attempt}")
    if then == "again":
        with context.atomic():
            pass
    if then == "raise":
        raise RuntimeError("after the block")
    if then == "hold":
        _wait_for_file(Path(folder) / "end")
        append_line(Path(folder) / "journal", f"lost {context.lease_lost}")
    return "a value that nobody keeps"


@job(name="atomic.catch_failed_commit", takes_context=True)
def catch_failed_commit(context) -> str:
    """Go on after a block whose last checks have refused it."""
    with suppress(IntegrityError), context.atomic() as done:
        done.output = "of the block"
        _violate_foreign_key()
    return "of the handler"


def _fail_after_commit() -> None:
    raise RuntimeError("in a callback after the commit")


@job(name="atomic.write_and_end_with", atomic=True, takes_context=True, max_attempts=1)
def write_and_end_with(context, folder: str, how: str) -> object:
    """Write, and end in one of many ways."""
    _write_attempt_entry(context, folder)
    if how in ENDS:
        return ENDS[how](context)
    raise RAISED[how]


def _enter_durable_block() -> None:
    with transaction.atomic(durable=True):
        pass


def _enter_and_exit(block) -> None:
    with block:
        pass


def _violate_foreign_key() -> None:
    Permission.objects.create(codename="x", name="x", content_type_id=987_654)


RAISED = {
    "raise": ValueError("no stock"),
    "snooze": Snooze(3600),
    "give up": GiveUp("no such order"),
    "exit": SystemExit(3),
}
ENDS = {
    "stop": lambda context: context.raise_if_stopped(),
    "not json": lambda _: object(),
    "too large": lambda _: "x" * 2**20,
    "rollback": lambda _: transaction.set_rollback(True),
    "close": lambda _: connection.close(),
    "durable": lambda _: _enter_durable_block(),
    "deferred": lambda _: _violate_foreign_key(),
    "callback": lambda _: transaction.on_commit(_fail_after_commit),
    "once": lambda context: _enter_and_exit(context.once("charge")),
    "nested": lambda context: _enter_and_exit(context.atomic()),
}


@job(name="once.charge", takes_context=True)
def charge(context, folder: str, dies: str = "") -> object:
    """Charge once, and die somewhere in the first attempt."""
    journal = Path(folder) / "journal"
    with context.once("charge") as once:
        append_line(journal, f"{context.attempt} first={once.first} done={once.done} result={once.result}")
        if once.first:
            append_line(journal, "charged")
            once.result = {"receipt": "R-1"}
        if dies == "within" and context.attempt == 1:
            os.kill(os.getpid(), 9)
        if dies == "raise" and context.attempt == 1:
            raise OSError("no answer")
        if dies == "hold" and context.attempt == 1:
            append_line(journal, "started 1")
            _wait_for_file(Path(folder) / "go")
    if dies == "after" and context.attempt == 1:
        os.kill(os.getpid(), 9)
    return once.result


@job(name="once.async", takes_context=True)
async def charge_async(context, folder: str) -> object:
    """Charge once in a coroutine; and try what a coroutine may not."""
    from django_backwave import exceptions

    with suppress(exceptions.NotOnce), context.once("blocking"):
        append_line(Path(folder) / "journal", "a blocking block was let through")
    async with context.once("charge") as once:
        once.result = once.first
    return once.result


@job(name="once.misuse", takes_context=True, max_attempts=1)
def misuse_once(context, how: str) -> None:
    """Use a mark where it cannot be kept."""
    if how == "transaction":
        with transaction.atomic(), context.once("charge"):
            pass
    if how == "block":
        with context.atomic(), context.once("charge"):
            pass
    names = {"no name": "", "long name": "x" * 101}
    results = {"result": object(), "large result": "x" * 2**20}
    with context.once(names.get(how, "charge")) as once:
        once.result = results.get(how)
        if how == "late transaction":
            transaction.set_autocommit(False)


@job(name="atomic.write_and_sleep_in_block", takes_context=True, max_attempts=1)
def write_and_sleep_in_block(context, seconds: float) -> None:
    """Write for longer than the lease, and ask again and again whether to stop."""
    with context.atomic():
        Entry.objects.create(key=str(context.job_id), value="written")
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            context.raise_if_stopped()
            threading.Event().wait(0.01)
