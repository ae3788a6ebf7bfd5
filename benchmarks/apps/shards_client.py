"""The client of `--shards`: `python -m benchmarks.apps.shards_client ACTION N…` prints JSON.

enqueue BACKLOG SINGLY  give each shard a backlog, the last SINGLY of it one by one; prints what those cost
prune JOBS              delete all jobs; prints what that cost for each of so many
"""

from __future__ import annotations

import io
import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.apps.django_tasks import TASK
from benchmarks.apps.request_client import server_cpu_seconds
from django_backwave import enqueue_many
from django_backwave.models import Job

ALIASES = list(settings.DATABASES)
#: Untimed single enqueues per shard, before the measurement starts.
WARM_UP_JOBS = 20


def wal_bytes() -> int:
    """Return the bytes of WAL that the server has made so far."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return int(cursor.fetchone()[0])


def measure_cost_per_job(work: Callable[[], object], jobs: int) -> dict[str, float | None]:
    """Return the µs of CPU time and the bytes of WAL for each job."""
    wal_before, server_before, client_before = wal_bytes(), server_cpu_seconds(), time.process_time()
    work()
    client = (time.process_time() - client_before) / jobs * 1e6
    server = None if server_before is None else (server_cpu_seconds() - server_before) / jobs * 1e6
    return {"client": client, "server": server, "wal": (wal_bytes() - wal_before) / jobs}


def enqueue_one_by_one(numbers: Sequence[int]) -> None:
    """Enqueue each job in a transaction of its own, in one shard after another."""
    for number in numbers:
        with transaction.atomic(using=ALIASES[number % len(ALIASES)]):
            TASK.enqueue(number)


def enqueue(backlog: int, singly: int) -> dict[str, float | None]:
    """Fill the shards and time the last single enqueues. The warm-up enqueues are not timed."""
    shards = len(ALIASES)
    numbers = range(backlog * shards)
    first_timed = max(0, backlog - singly) * shards
    first_single = max(0, first_timed - WARM_UP_JOBS * shards)
    for index, alias in enumerate(ALIASES):
        with transaction.atomic(using=alias):
            enqueue_many(TASK, [((number,), {}) for number in numbers[index:first_single:shards]])
    enqueue_one_by_one(numbers[first_single:first_timed])
    return measure_cost_per_job(
        partial(enqueue_one_by_one, numbers[first_timed:]), len(numbers) - first_timed
    )


def prune(jobs: int) -> dict[str, float | None]:
    """Prune, after a pass that connects and finds nothing old enough."""
    everywhere = ["--shard", "all"] if hasattr(settings, "BACKWAVE") else []
    command = partial(call_command, "backwave_prune", *everywhere, stdout=io.StringIO())
    command()
    found = measure_cost_per_job(partial(command, "--done-days", "0"), jobs)
    if any(Job.objects.using(alias).exists() for alias in ALIASES):
        raise RuntimeError("The prune has left jobs.")
    return found


if __name__ == "__main__":
    action = {"enqueue": enqueue, "prune": prune}[sys.argv[1]]
    print(json.dumps(action(*map(int, sys.argv[2:]))))
