"""An empty Celery task on backwave://. As a script, this runs the baseline processes of `--celery`."""

from __future__ import annotations

import os
import signal
from uuid import uuid4

from celery import Celery
from celery.app.trace import build_tracer
from django.db import connection

from benchmarks.apps import concurrency, tasks_per_child
from benchmarks.apps.django_tasks import connect, enqueue_transaction, prepare
from benchmarks.timestamps import JOB_COUNT_ENV, record_run

__all__ = ["connect", "enqueue", "enqueue_transaction", "prepare"]

app = Celery("jobs", broker="backwave://", set_as_current=False)
app.conf.update(
    task_ignore_result=True, worker_hijack_root_logger=False, worker_max_tasks_per_child=tasks_per_child()
)


@app.task(name="noop", shared=False)
def noop(number: int) -> None:
    """Record that the job ran."""
    record_run(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    noop.delay(number)


def run_baseline() -> None:
    """Commit a row and then call Celery's tracer, for each task: with no queue, no message and no worker."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE bench_start (number integer PRIMARY KEY)")
    connection.close()
    trace = build_tracer(noop.name, app.tasks[noop.name], app=app)
    for first in range(concurrency()):
        if os.fork() == 0:
            with connection.cursor() as cursor:
                for number in range(first, int(os.environ[JOB_COUNT_ENV]), concurrency()):
                    cursor.execute("INSERT INTO bench_start VALUES (%s)", [number])
                    trace(str(uuid4()), (number,), {}, {})
            break
    signal.pause()


if __name__ == "__main__":
    run_baseline()
