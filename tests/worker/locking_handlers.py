"""Handlers that lock an account, and whose first attempt freezes its process with that lock."""

import os
import signal
import threading
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.db.models import F

from django_backwave import job
from django_backwave.store.database import failpoint
from tests.app.models import Account
from tests.support.processes import append_line


def _freeze_own_process(folder):
    append_line(Path(folder) / "journal", f"frozen {os.getpid()}")
    signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)


def _sell(context, folder):
    Account.objects.update(cents=F("cents") + 1)
    if context.attempt == 1:
        _freeze_own_process(folder)


_sell_in_own_transaction = transaction.atomic(_sell)


@job(name="sell.freeze_in_atomic_job", atomic=True, takes_context=True)
def freeze_in_atomic_job(context, folder):
    _sell(context, folder)


@job(name="sell.freeze_in_own_transaction", takes_context=True)
def freeze_in_own_transaction(context, folder):
    with transaction.atomic():
        Account.objects.count()
    _sell_in_own_transaction(context, folder)


@job(name="sell.freeze_in_async_job", takes_context=True)
async def freeze_in_async_job(context, folder):
    await sync_to_async(_sell_in_own_transaction)(context, folder)


@job(name="sell.freeze_in_runner", process=True, takes_context=True)
def freeze_in_runner(context, folder):
    _sell_in_own_transaction(context, folder)


@job(name="sell.freeze_in_step", steps=["sell"], takes_context=True)
def freeze_in_step(context, folder):
    context.step("sell", lambda: _sell(context, folder), atomic=True)


@job(name="sell.freeze_before_commit", atomic=True, takes_context=True)
def freeze_before_commit(context, folder):
    Account.objects.update(cents=F("cents") + 1)
    if context.attempt == 1:
        failpoint.arm("complete: row written", lambda: _freeze_own_process(folder))


@job(name="sell.count_in_serializable_transaction")
def count_in_serializable_transaction():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        return Account.objects.count()
