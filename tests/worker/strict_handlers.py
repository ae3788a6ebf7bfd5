"""Atomic work for real workers at a strict isolation level. Load with BACKWAVE_TEST_MODULES.

BACKWAVE_TEST_CRASH_AT   a failpoint: whoever passes it first kills its process
BACKWAVE_TEST_FOLDER     where a file remembers that crash
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from django.contrib.auth.models import Group
from django.db.models import F

from django_backwave import job
from django_backwave.store.database import failpoint
from tests.app.models import Account, Entry


def _crash_once():
    with suppress(FileExistsError):
        (Path(os.environ["BACKWAVE_TEST_FOLDER"]) / "crashed").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)


if point := os.environ.get("BACKWAVE_TEST_CRASH_AT"):
    failpoint.arm(point, _crash_once)


def read_and_save_deposit(*_):
    account = Account.objects.get()
    time.sleep(0.005)  # lets the other slots read the same balance
    account.cents += 1
    account.save()


@job(name="strict.deposit_in_job", atomic=True)
def deposit_in_job():
    read_and_save_deposit()


@job(name="strict.deposit_in_runner", atomic=True, process=True)
def deposit_in_runner():
    read_and_save_deposit()


@job(name="strict.deposit_in_block", takes_context=True)
def deposit_in_block(context):
    with context.atomic():
        read_and_save_deposit()


@job(name="strict.deposit_in_step", takes_context=True, steps=["deposit"])
def deposit_in_step(context):
    context.step("deposit", read_and_save_deposit, atomic=True)


@job(name="strict.deposit_in_loop", takes_context=True, steps=["deposit"])
def deposit_in_loop(context):
    context.each("deposit", Account.objects.all(), read_and_save_deposit, atomic=True)


@job(name="strict.deposit_slowly", atomic=True, takes_context=True)
def deposit_slowly(context, folder: str):
    """Write, and report progress until the file `go` exists, whatever the worker asks."""
    Account.objects.update(cents=F("cents") + 1)
    (Path(folder) / "started").touch()
    while not (Path(folder) / "go").exists():
        context.progress(1, 2)
        time.sleep(0.05)
    return "deposited"


@job(name="strict.deposit_slowly_in_runner", atomic=True, takes_context=True, process=True)
def deposit_slowly_in_runner(context, folder: str):
    return deposit_slowly.call(context, folder)


def book_deposit(key):
    """Count a deposit twice: in a row of its own, and in the balance that all deposits compete for."""
    Account.objects.update(cents=F("cents") + 1)
    Entry.objects.create(key=f"{key} {uuid4()}")
    time.sleep(0.005)


@job(name="strict.book_in_job", atomic=True)
def book_in_job(number: int):
    book_deposit(f"job-{number}")


@job(name="strict.book_in_steps", takes_context=True, steps=["book"])
def book_in_steps(context, number: int, count: int):
    for each in range(count):
        context.step(f"book:{each}", book_deposit, f"step-{number}-{each}", atomic=True)


@job(name="strict.book_in_loop", takes_context=True, steps=["book"])
def book_in_loop(context, number: int):
    context.each("book", Group.objects.all(), lambda row: book_deposit(f"row-{number}-{row.pk}"), atomic=True)
