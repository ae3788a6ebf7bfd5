"""The handler and setup that the Django queues share. The handler is deliberately not idempotent."""

from __future__ import annotations

import time
from collections.abc import Callable

import django
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.apps.failures.timing import journal, sleep_intervals
from benchmarks.failures.journal import END, WRITES_FIRST

if not apps.loading:  # a worker imports the jobs during its own setup, or after it
    django.setup()


def run_job(number: int, stop_if_asked: Callable[[], None] = lambda: None) -> None:
    """Add the job's row to the ledger, before or after its wait."""
    if number == WRITES_FIRST:
        add_ledger_row(number)
    for seconds in sleep_intervals(number):
        stop_if_asked()
        time.sleep(seconds)
    if number != WRITES_FIRST:
        add_ledger_row(number)
    journal.record(END, number)


def add_ledger_row(number: int) -> None:
    """Write to the application's table."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger VALUES (%s)", [number])


def prepare() -> None:
    """Create the queue's tables."""
    call_command("migrate", verbosity=0)


def enqueue_in_failing_transaction(enqueue: Callable[[int], None], numbers: list[int]) -> None:
    """Enqueue jobs in a transaction that rolls back."""
    with transaction.atomic():
        for number in numbers:
            enqueue(number)
        transaction.set_rollback(True)
