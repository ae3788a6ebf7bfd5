"""Workers with the handlers of `handlers.py`, and ways to keep them from renewing their leases."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.db import connection, connections, transaction

from django_backwave.models import Job, Worker
from django_backwave.models.worker import PROCESS_SCOPE_KEY
from django_backwave.store.database import clock
from tests.app.models import Account
from tests.store.races import has_lock_waiters
from tests.support.factories import ready_job, second_connection
from tests.support.processes import Process, is_alive, read_journal, wait_until
from tests.worker import support

MODULE = "tests.worker.recovery.handlers"

only_on_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux can prove that a worker is dead"
)

#: A lease that a test can wait for. Its grace lasts four seconds, which bears a pause of the machine.
BRIEF_LEASE = ("--lease", "8", "--poll", "0.1")

#: For a worker that must not take a pause of the machine for a freeze.
NEVER_FROZEN = {"django_backwave.core.driver.driver.FROZEN_AFTER_HEARTBEATS": 600}

END_OTHER_SESSIONS = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
     WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


def worker(*arguments: str, **environment: Any) -> AbstractContextManager[Process]:
    return support.worker(*arguments, BACKWAVE_TEST_MODULES=MODULE, **environment)


def run_worker(*arguments: str, **environment: Any) -> Process:
    process = support.run_worker(*arguments, BACKWAVE_TEST_MODULES=MODULE, **environment)
    assert process.code == 0, process
    return process


class RecoveryJob(support.BlockingJob):
    """A job of `handlers.py`, with a folder of its own."""

    def __init__(self, folder: Path, handler: str, **options: Any) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.job = ready_job(
            now=None, name=f"{MODULE}.{handler}", payload=support._payload([folder]), **options
        )

    @property
    def pid(self) -> int:
        """The process id that the first attempt has written down."""
        return int(read_journal(self.folder / "pid")[0])


@contextmanager
def job_with_daemon(folder: Path, handler: str = "hang_beside_a_daemon") -> Iterator[RecoveryJob]:
    """Give a running job that has started a daemon, and end that daemon afterwards."""
    running = RecoveryJob(folder, handler)
    running.wait_for("started 1")
    try:
        yield running
    finally:
        if is_alive(running.pid):
            with suppress(ProcessLookupError):
                os.kill(running.pid, signal.SIGKILL)


@contextmanager
def job_waiting_in_a_query(folder: Path) -> Iterator[RecoveryJob]:
    """Give a running job whose statement can't end before the block does."""
    Account.objects.create(cents=0)
    with second_connection() as other, transaction.atomic(using=other):
        Account.objects.using(other).update(cents=100)
        running = RecoveryJob(folder, "wait_in_a_query")
        running.wait_for("started 1")
        wait_until(has_lock_waiters)
        yield running


@contextmanager
def writes_to_jobs_blocked() -> Iterator[None]:
    """Let everybody read the jobs and nobody write them, as a new index or a backup does."""
    table = connection.ops.quote_name(Job._meta.db_table)
    with second_connection() as other, transaction.atomic(using=other), connections[other].cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(f"LOCK TABLE {table} IN SHARE MODE")
        elif connection.vendor == "mysql":
            cursor.execute(f"LOCK TABLES {table} READ")  # until the connection is closed
        yield


def seconds_left(job: Job) -> float:
    """Return how long a running job's lease still lasts, by the database's clock."""
    left: timedelta = support.reload_job(job).lease_expires_at - clock.read(job._state.db)
    return left.total_seconds()


def wait_for_row_of_holder(job: Job) -> Worker:
    """Return the row of the worker that runs a job. A worker may claim just before it writes its row."""
    return wait_until(Worker.objects.using(job._state.db).filter(name=support.reload_job(job).worker).first)


def kill_holder(process: Process, job: Job) -> None:
    """Kill the worker that runs a job, once it has a row."""
    wait_for_row_of_holder(job)
    process.send(signal.SIGKILL)
    process.wait()


def move_holder_to_another_container(job: Job) -> None:
    """Make a dead worker's row look like that of a worker whose processes nobody here can see."""
    holder = wait_for_row_of_holder(job)
    Worker.objects.filter(name=holder.name).update(rules=holder.rules | {PROCESS_SCOPE_KEY: "elsewhere"})
