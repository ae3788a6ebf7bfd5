"""django_backwave's adapter for the job in BENCH_JOB. As a script, it does that work without a queue."""

from __future__ import annotations

import itertools
import os
import signal
import threading
from contextlib import nullcontext

from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.apps import concurrency, sequence_length
from benchmarks.apps.django_tasks import connect
from benchmarks.project import loops, workloads
from benchmarks.project.models import ACCOUNT_COUNT, Account, increment_balance
from benchmarks.timestamps import JOB_COUNT_ENV, record_run
from django_backwave import enqueue_many as backwave_enqueue_many

__all__ = ["connect", "enqueue", "enqueue_many", "prepare"]

JOB_KIND = os.environ.get("BENCH_JOB", "empty")
FINISH_STEPS_SQL = """
WITH jobs AS (UPDATE django_backwave_job SET attempt = 1 WHERE attempt = 0 RETURNING id)
INSERT INTO django_backwave_mark (job_id, name, kind, attempt, begun_at, done_at, result)
SELECT id, '/step:' || n, 'step', 1, now(), now(), '0'
FROM jobs CROSS JOIN generate_series(0, %s - 1) n ORDER BY id, n
"""


def prepare() -> None:
    """Create the tables, the application's too."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    Account.objects.bulk_create(Account(pk=number + 1) for number in range(ACCOUNT_COUNT))


def enqueue(number: int) -> None:
    """Enqueue one job."""
    enqueue_many([number])


def enqueue_many(numbers: list[int]) -> None:
    """Enqueue jobs in one transaction."""
    if JOB_KIND == "chain":
        enqueue_chain(numbers)
    elif JOB_KIND == "ordered":
        backwave_enqueue_many(workloads.ordered, [((n, n // sequence_length()), {}) for n in numbers])
    elif JOB_KIND.endswith("_loop"):
        backwave_enqueue_many(getattr(loops, JOB_KIND), [((number,), {}) for number in numbers])
    elif JOB_KIND == "limited":
        backwave_enqueue_many(workloads.limited, [((n, n % workloads.TENANT_COUNT), {}) for n in numbers])
    else:
        backwave_enqueue_many(getattr(workloads, JOB_KIND), [((number,), {}) for number in numbers])
    if JOB_KIND == "woken":
        finish_steps()


def finish_steps() -> None:
    """Give the new jobs a first attempt with all their steps; a worker would take minutes for that."""
    with connection.cursor() as cursor:
        cursor.execute(FINISH_STEPS_SQL, [workloads.STEPS])


@transaction.atomic
def enqueue_chain(numbers: list[int]) -> None:
    """Enqueue empty jobs of which each waits for the one before."""
    before = []
    for number in numbers:
        before = [workloads.empty.using(after=before).enqueue(number)]


def run_baseline() -> None:
    """Do what the handlers do, in as many threads as a worker has, with no queue at all."""
    numbers, jobs = itertools.count(), int(os.environ[JOB_COUNT_ENV])
    block = transaction.atomic if JOB_KIND == "atomic" else nullcontext

    def loop() -> None:
        while (number := next(numbers)) < jobs:
            with block():
                increment_balance(number)
                record_run(number)
        threading.Event().wait()  # keeps its connection, as a worker's thread does

    for _ in range(concurrency()):
        threading.Thread(target=loop, daemon=True).start()
    signal.pause()


if __name__ == "__main__":
    run_baseline()
