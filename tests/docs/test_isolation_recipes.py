"""The examples of G7 lose no update while others write to the same account."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import pytest
from django.db import OperationalError, connection, connections
from django.db.models import F

from django_backwave import GiveUp, Snooze, job
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import DOCS, code_blocks
from tests.docs.support import after_statement, failing_once, installed_shop, run_with_retries
from tests.support.processes import WAIT_TIMEOUT, wait_until

PAGE = DOCS / "guarantees.md"

pytestmark = [
    pytest.mark.rest,
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
]


@pytest.fixture
def shop(transactional_db, empty_registries, tmp_path):
    """The page's app with one account, in a project whose OPTIONS ask for SERIALIZABLE."""
    is_mysql = connection.vendor == "mysql"
    level = "serializable" if is_mysql else connection.Database.IsolationLevel.SERIALIZABLE
    with installed_shop(PAGE, tmp_path) as shop:
        shop.models.Account.objects.create(pk=1, balance=0)
        with mock.patch.dict(connection.settings_dict["OPTIONS"], isolation_level=level):
            connection.close()
            yield shop
        connection.close()


@pytest.fixture
def atomic_jobs(shop):
    [code] = (block.code for block in code_blocks(PAGE) if "def withdraw" in block.code)
    names = {"__name__": "shop.jobs", "Account": shop.models.Account, "F": F, "GiveUp": GiveUp, "job": job}
    exec(code, names)  # noqa: S102
    return SimpleNamespace(**names)


@pytest.fixture
def in_thread():
    """Start a function on a connection of its own, and return its future."""

    def call(function, *args):
        try:
            return function(*args)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(8) as threads:
        yield lambda *arguments: threads.submit(call, *arguments)


def balance(shop):
    return shop.models.Account.objects.get().balance


def deposit_outside_of_jobs(shop, cents):
    while True:
        try:
            return shop.models.Account.objects.update(balance=F("balance") + cents)
        except OperationalError as error:
            if not shop.jobs.is_conflict(error):
                raise


def has_lock_waiter():
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))")
        else:
            cursor.execute(
                "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'UPDATE%'"
            )
        return cursor.fetchone()


def run_jobs_with_deposit_after_the_read(shop, in_thread):
    """Deposit 100 between a handler's read and its write, or as soon as its locks allow."""
    deposits = []

    def deposit():
        deposits.append(in_thread(deposit_outside_of_jobs, shop, 100))
        wait_until(lambda: deposits[0].done() or has_lock_waiter())

    with after_statement("SELECT", shop.models.Account, deposit):
        outcomes = [each.outcome for each in run_jobs(until=timedelta(minutes=1))]
    deposits[0].result(WAIT_TIMEOUT)
    return outcomes


def test_withdraw_keeps_a_concurrent_deposit(shop, atomic_jobs, in_thread):
    atomic_jobs.deposit.enqueue(1, 30)
    run_jobs()
    atomic_jobs.withdraw.enqueue(1, 10)

    assert run_jobs_with_deposit_after_the_read(shop, in_thread) == ["succeeded"]
    assert balance(shop) == 120


def test_book_keeps_a_concurrent_deposit_without_a_failure(shop, in_thread):
    shop.jobs.book.enqueue(1, 30)

    assert run_jobs_with_deposit_after_the_read(shop, in_thread) == ["succeeded"]
    assert balance(shop) == 130


def test_book_applies_each_job_once_among_concurrent_attempts_and_writers(shop, in_thread):
    contexts = [SimpleNamespace(job_id=uuid4()) for _ in range(12)]

    def attempt_all(contexts):
        pending = list(contexts)
        while pending:
            with suppress(Snooze):
                shop.jobs.book.func(pending[0], 1, 1)
                del pending[0]

    writers = [in_thread(attempt_all, order) for order in (contexts, contexts, contexts[::-1])]
    writers.append(in_thread(lambda: [deposit_outside_of_jobs(shop, 100) for _ in range(12)]))
    for each in writers:
        each.result(WAIT_TIMEOUT)

    assert balance(shop) == 12 + 1200


def test_book_is_applied_once_after_a_failure_in_its_middle(shop):
    shop.jobs.book.enqueue(1, 30)

    with failing_once("UPDATE", shop.models.Account):
        assert run_with_retries() == ["failed", "succeeded"]

    assert balance(shop) == 30
