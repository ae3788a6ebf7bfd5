"""The examples of G7 lose no update while others write to the same account."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from django.db import connection, connections
from django.db.models import F

from django_backwave import GiveUp, job
from django_backwave.testing import run_jobs
from tests.app.models import Account
from tests.docs.code_blocks import DOCS, code_blocks
from tests.docs.support import after_statement
from tests.support.processes import WAIT_TIMEOUT, wait_until

PAGE = DOCS / "guarantees.md"

pytestmark = [pytest.mark.only_on("postgres", "mysql"), pytest.mark.django_db(transaction=True)]


@pytest.fixture
def atomic_jobs(empty_registries):
    [code] = (block.code for block in code_blocks(PAGE) if "def withdraw" in block.code)
    names = {"__name__": "shop.jobs", "Account": Account, "F": F, "GiveUp": GiveUp, "job": job}
    exec(code.replace("balance", "cents"), names)  # noqa: S102 - the tests' model has another name for the field
    return SimpleNamespace(**names)


def deposit_outside_of_jobs():
    try:
        Account.objects.update(cents=F("cents") + 100)
    finally:
        connections.close_all()


def has_lock_waiter():
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))")
        else:
            cursor.execute(
                "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'UPDATE%'"
            )
        return cursor.fetchone()


def test_withdraw_keeps_a_concurrent_deposit(atomic_jobs):
    Account.objects.create(pk=1, cents=0)
    atomic_jobs.deposit.enqueue(1, 30)
    run_jobs()
    atomic_jobs.withdraw.enqueue(1, 10)
    deposits = []

    def deposit():
        deposits.append(threads.submit(deposit_outside_of_jobs))
        wait_until(lambda: deposits[0].done() or has_lock_waiter())

    with ThreadPoolExecutor(1) as threads, after_statement("SELECT", Account, deposit):
        assert [each.outcome for each in run_jobs()] == ["succeeded"]
    deposits[0].result(WAIT_TIMEOUT)

    assert Account.objects.get().cents == 120
