"""Handlers with steps for real workers. Each writes what it does to the file `journal` of its folder."""

import asyncio
import os
import signal
import threading
import time
from pathlib import Path

from django.db import connection, transaction
from django.db.backends.signals import connection_created

from django_backwave import Step, StepFailed, StepTimeout, job
from tests.app.models import Account, Entry
from tests.support.processes import append_line, read_journal, wait_until

LEDGER = ["charge", "book", "pack", "ship"]


def _at(folder, place, stops):
    """Pass a place. At the first visit to one of `stops`, wait there until the test lets it go on."""
    path = Path(folder) / "journal"
    is_first = not any(line.startswith(f"{place} ") for line in read_journal(path))
    append_line(path, f"{place} {os.getpid()}")
    if is_first and place in stops:
        wait_until((Path(folder) / f"go {place}").exists)


def _book(folder, name, stops):
    Entry.objects.create(key=f"{name} {time.time_ns()}", value=folder)
    if name == "book":
        _at(folder, "in-atomic", stops)
    else:
        transaction.on_commit(lambda: _at(folder, "after-commit", stops))


def _ledger(context, folder, stops):
    context.step("charge", _at, folder, "charge", stops)
    context.step("book", _book, folder, "book", stops, atomic=True)
    context.step("pack", _book, folder, "pack", stops, atomic=True)
    context.step("ship:1", _at, folder, "first-ship", stops)
    _at(folder, "between", stops)
    context.step("ship:2", _at, folder, "second-ship", stops)


@job(takes_context=True, steps=LEDGER)
def ledger_in_thread(context, folder, stops):
    _ledger(context, folder, stops)


@job(takes_context=True, steps=LEDGER, process=True)
def ledger_in_process(context, folder, stops):
    _ledger(context, folder, stops)


@job(takes_context=True, steps=LEDGER)
async def ledger_in_coroutine(context, folder, stops):
    await context.astep("charge", asyncio.to_thread, _at, folder, "charge", stops)
    await context.astep("book", _book, folder, "book", stops, atomic=True)
    await context.astep("pack", _book, folder, "pack", stops, atomic=True)
    await context.astep("ship:1", _at, folder, "first-ship", stops)
    await asyncio.to_thread(_at, folder, "between", stops)
    await context.astep("ship:2", _at, folder, "second-ship", stops)


@job
def cube(number):
    return number**3


def _sum_cubes(context, folder, stops):
    def enqueue_cubes():
        parts = [cube.enqueue(number) for number in (2, 3)]
        _at(folder, "in-atomic", stops)
        transaction.on_commit(lambda: _at(folder, "after-commit", stops))
        return parts

    parts = context.wait_for("cubes", enqueue_cubes)
    _at(folder, "between", stops)
    return sum(part.output for part in parts)


@job(takes_context=True, steps=["cubes"])
def sum_cubes_in_thread(context, folder, stops):
    return _sum_cubes(context, folder, stops)


@job(takes_context=True, steps=["cubes"], process=True)
def sum_cubes_in_process(context, folder, stops):
    return _sum_cubes(context, folder, stops)


@job(takes_context=True, steps=["next"])
def wait_in_a_ring(context, folder, next_id, ring_size):
    def return_together():
        _at(folder, "in-atomic", [])
        wait_until(lambda: len(read_journal(Path(folder) / "journal")) >= ring_size)
        return next_id

    context.wait_for("next", return_together, if_failed="run_anyway")


def _close(context, account, folder, obedient):
    def delete():
        Account.objects.filter(pk=account.pk).delete()
        append_line(Path(folder) / "journal", f"deleted {os.getpid()}")
        while context.attempt == 1:
            if obedient:
                context.raise_if_stopped()
            time.sleep(0.05)

    context.step("delete", delete)
    return "closed"


@job(takes_context=True, steps=["delete"])
def close_in_thread(context, account: Account, folder, obedient):
    return _close(context, account, folder, obedient)


@job(takes_context=True, steps=["delete"], process=True)
def close_in_process(context, account: Account, folder, obedient):
    return _close(context, account, folder, obedient)


@job(takes_context=True, steps=["delete"])
async def close_in_coroutine(context, account: Account, folder, obedient):
    async def delete():
        await Account.objects.filter(pk=account.pk).adelete()
        append_line(Path(folder) / "journal", f"deleted {os.getpid()}")
        if context.attempt == 1:
            await asyncio.Event().wait()

    await context.astep("delete", delete)
    return "closed"


@job(takes_context=True, steps=["prepare", "charge"])
def charge(context, account: Account, folder, stops_in_step):
    def wait_for_stop():
        append_line(Path(folder) / "journal", f"waiting {os.getpid()}")
        while context.attempt == 1:
            context.raise_if_stopped()
            time.sleep(0.05)

    context.step("prepare", wait_for_stop if stops_in_step else int)
    wait_for_stop()
    context.step("charge", lambda: Entry.objects.create(key=account.pk).pk)


@job(takes_context=True, steps=["pause"])
def sleeper(context, seconds):
    context.sleep("pause", seconds)


@job(takes_context=True, steps=["first", "approved"])
def approval(context, timeout, folder=None):
    """With a folder it stops before the wait, and once more between its look for events and its settle."""
    if folder:
        context.step("first", _at, folder, "before", ["before"])
    try:
        return context.receive("approved", timeout=timeout)
    except StepTimeout:
        return "timed out"
    finally:
        if folder:
            _at(folder, "leaving", ["leaving"])


@job(takes_context=True, steps=["first", "hang"])
def advances_and_hangs(context, folder):
    context.step("first", int)
    context.step("hang", _at, folder, "hang", ["hang"])


@job(takes_context=True, steps=["first", "die"], process=True)
def advances_and_dies(context):
    context.step("first", int)
    context.step("die", os.kill, os.getpid(), signal.SIGKILL)


def _ship_or_refund(context, ship):
    context.step("charge", int)
    try:
        context.step("ship", ship)
    except StepFailed as failure:
        context.step("refund", int)
        return failure.error.partition(":")[0]
    return context.step("refund", time.sleep, 4)  # longer than the timeout of "ship", and the wait for a kill


SHIPPING = ["charge", Step("ship", timeout=1, max_attempts=2), "refund"]


@job(takes_context=True, steps=SHIPPING, process=True)
def ships_in_process(context, how):
    ways = {
        "hangs": threading.Event().wait,
        "dies": lambda: os.kill(os.getpid(), signal.SIGKILL),
        "works": int,
    }
    return _ship_or_refund(context, ways[how])


@job(takes_context=True, steps=SHIPPING)
def ships_in_thread(context):
    return _ship_or_refund(context, lambda: wait_until(context.raise_if_stopped))


@job(takes_context=True, steps=[Step("ship", max_attempts=1), "charge", "refund"])
def ships_once(context, folder):
    return _ship_or_refund(context, lambda: _at(folder, "ship", ["ship"]))


@job(takes_context=True, steps=SHIPPING)
async def ships_in_coroutine(context):
    try:
        await context.astep("ship", asyncio.sleep, 1000)
    except StepFailed as failure:
        return failure.error.partition(":")[0]


@job(takes_context=True, steps=["long"])
async def awaits_long(context, folder):
    async def long():
        append_line(Path(folder) / "journal", "long")
        await asyncio.sleep(1000)

    await context.astep("long", long)


def _kill_own_database_session():
    own = "SELECT pg_backend_pid()" if connection.vendor == "postgresql" else "SELECT connection_id()"
    end = "SELECT pg_terminate_backend(%s, 60000)" if connection.vendor == "postgresql" else "KILL %s"
    other = connection.copy("killer")
    with connection.cursor() as cursor, other.cursor() as killer:
        cursor.execute(own)
        killer.execute(end, cursor.fetchone())
    other.close()


@job(takes_context=True, steps=["cut"])
def outlives_its_connection(context, folder, seconds):
    def cut():
        append_line(Path(folder) / "journal", "cut")
        _kill_own_database_session()
        time.sleep(seconds)

    context.step("cut", cut)


@job(takes_context=True)
def marks_once(context):
    """Return the aliases that this thread had opened before its connection was cut, and after."""
    thread, aliases, firsts = threading.get_ident(), [], []

    def note(connection, **_):
        if threading.get_ident() == thread and connection.alias != "killer":
            aliases.append(connection.alias)

    connection.close()
    connection_created.connect(note)
    for number in range(20):
        with context.once(f"mail {number}") as once:
            firsts.append(once.first)
    before = sorted(set(aliases))
    with context.once("slow") as once:
        firsts.append(once.first)
        _kill_own_database_session()
    return {"opened": [before, sorted(set(aliases))], "first": firsts}


@job(takes_context=True, steps=["mail"])
def mails_from_an_iterator(context, folder):
    for entry in Entry.objects.order_by("key").iterator(chunk_size=1):
        context.step(f"mail:{entry.key}", _at, folder, entry.key, ["a"])


@job(takes_context=True, steps=["book"])
def books_from_an_iterator(context, folder):
    for entry in Entry.objects.order_by("key").iterator(chunk_size=1):
        _at(folder, entry.key, ["a"])
        context.step(f"book:{entry.key}", int, atomic=True)


_kept = []


@job
def keeps_an_iterator():
    _kept.append(Entry.objects.iterator(chunk_size=1))
    next(_kept[0])


@job(takes_context=True, steps=["ship"], process=True, give_up_on=ValueError)
def compensates(context):
    try:
        context.step("ship", int, "a typo")
    except StepFailed:
        return "refunded"
