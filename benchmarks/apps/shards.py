"""The client of `--shards`, a process: `python -m benchmarks.apps.shards ACTION N…` prints JSON.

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
from benchmarks.apps.request import server_seconds
from django_backwave import enqueue_many
from django_backwave.models import Job

ALIASES = list(settings.DATABASES)
#: Jobs for each shard that go one by one before the clock starts.
WARM_UP = 20


def wal() -> int:
    """Return the bytes of WAL that the server has made so far."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return int(cursor.fetchone()[0])


def timed(work: Callable[[], object], jobs: int) -> dict[str, float | None]:
    """Return the µs of CPU time and the bytes of WAL for each job."""
    wal_before, server_before, client_before = wal(), server_seconds(), time.process_time()
    work()
    client = (time.process_time() - client_before) / jobs * 1e6
    server = None if server_before is None else (server_seconds() - server_before) / jobs * 1e6
    return {"client": client, "server": server, "wal": (wal() - wal_before) / jobs}


def one_by_one(numbers: Sequence[int]) -> None:
    """Enqueue each job in a transaction of its own, in one shard after another."""
    for number in numbers:
        with transaction.atomic(using=ALIASES[number % len(ALIASES)]):
            TASK.enqueue(number)


def enqueue(backlog: int, singly: int) -> dict[str, float | None]:
    """Fill the shards; the first few that go one by one connect and prepare, and are not timed."""
    shards = len(ALIASES)
    numbers = range(backlog * shards)
    first_timed = max(0, backlog - singly) * shards
    first_single = max(0, first_timed - WARM_UP * shards)
    for index, alias in enumerate(ALIASES):
        with transaction.atomic(using=alias):
            enqueue_many(TASK, [((number,), {}) for number in numbers[index:first_single:shards]])
    one_by_one(numbers[first_single:first_timed])
    return timed(partial(one_by_one, numbers[first_timed:]), len(numbers) - first_timed)


def prune(jobs: int) -> dict[str, float | None]:
    """Prune, after a pass that connects and finds nothing old enough."""
    everywhere = ["--shard", "all"] if hasattr(settings, "BACKWAVE") else []
    command = partial(call_command, "backwave_prune", *everywhere, stdout=io.StringIO())
    command()
    found = timed(partial(command, "--done-days", "0"), jobs)
    if any(Job.objects.using(alias).exists() for alias in ALIASES):
        raise RuntimeError("The prune has left jobs.")
    return found


if __name__ == "__main__":
    action = {"enqueue": enqueue, "prune": prune}[sys.argv[1]]
    print(json.dumps(action(*map(int, sys.argv[2:]))))
