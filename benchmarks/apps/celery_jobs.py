"""Celery's empty task on backwave://; as a program, the bare processes that `--celery` compares it with."""

from __future__ import annotations

import os
import signal
from uuid import uuid4

from celery import Celery
from celery.app.trace import build_tracer
from django.db import connection

from benchmarks.apps import concurrency, tasks_per_child
from benchmarks.apps.django_tasks import connect, prepare, together
from benchmarks.stamps import JOBS, record

__all__ = ["connect", "enqueue", "prepare", "together"]

app = Celery("jobs", broker="backwave://", set_as_current=False)
app.conf.update(
    task_ignore_result=True, worker_hijack_root_logger=False, worker_max_tasks_per_child=tasks_per_child()
)


@app.task(name="noop", shared=False)
def noop(number: int) -> None:
    """Run."""
    record(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    noop.delay(number)


def work() -> None:
    """Commit a row and then call Celery's tracer, for each task: with no queue, no message and no worker."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE bench_start (number integer PRIMARY KEY)")
    connection.close()
    trace = build_tracer(noop.name, app.tasks[noop.name], app=app)
    for first in range(concurrency()):
        if os.fork() == 0:
            with connection.cursor() as cursor:
                for number in range(first, int(os.environ[JOBS]), concurrency()):
                    cursor.execute("INSERT INTO bench_start VALUES (%s)", [number])
                    trace(str(uuid4()), (number,), {}, {})
            break
    signal.pause()


if __name__ == "__main__":
    work()
