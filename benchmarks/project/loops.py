"""Jobs that visit all accounts in atomic batches: with `context.each()`, and with a hand-written loop."""

from __future__ import annotations

import os

from django.db import transaction

from benchmarks.project.models import Account, Charge
from benchmarks.timestamps import record_run
from django_backwave import JobContext, job

BATCH_SIZE = 500
INSERTS = os.environ.get("BENCH_LOOP_WORK") == "insert"


def visit(account: Account) -> None:
    """Insert one row for the account, or do nothing."""
    if INSERTS:
        Charge.objects.create(account_id=account.pk)


@job(takes_context=True, steps=["visit"])
def each_loop(context: JobContext, number: int) -> int:
    """Let the context page through the table."""
    record_run(number)
    return context.each("visit", Account.objects.all(), visit, batch_size=BATCH_SIZE, atomic=True)


@job
def keyset_loop(number: int) -> int:
    """Page through the table by primary key, with the position only in memory."""
    record_run(number)
    count = last = 0
    while accounts := list(Account.objects.filter(pk__gt=last).order_by("pk")[:BATCH_SIZE]):
        with transaction.atomic():
            for account in accounts:
                visit(account)
        count, last = count + len(accounts), accounts[-1].pk
    return count
