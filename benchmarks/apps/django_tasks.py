"""The adapter for all `django.tasks` backends, including ours. BENCH_APP selects the backend."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager

import django
from django.core.management import call_command
from django.db import connection, transaction

django.setup()

from benchmarks.project import tasks  # noqa: E402 - it needs the settings

TASK = tasks.async_noop if os.environ.get("BENCH_ASYNC") else tasks.noop


def prepare() -> None:
    """Create the tables."""
    call_command("migrate", verbosity=0)


def connect() -> None:
    """Connect."""
    connection.ensure_connection()


def enqueue(number: int) -> None:
    """Enqueue one job."""
    TASK.enqueue(number)


def enqueue_transaction() -> AbstractContextManager[None]:
    """Return a transaction that groups the enqueues of a backend without a bulk API."""
    return transaction.atomic()
