"""The baseline for a threaded Django worker: the raw loop on Django's cursor, with jobs in threads."""

from __future__ import annotations

import queue
import sys
import threading

import django
from django.db import connection

from benchmarks.apps import BATCH_SIZE, concurrency
from benchmarks.apps.raw_psycopg import (
    CLAIM_SQL,
    INSERT_SQL,
    SETTLE_SQL,
    build_payload,
    disconnect,
    enqueue_many,
    parse_job_number,
    prepare,
    remove_settled,
    stop_on_sigterm,
    wait_for_notification,
)
from benchmarks.apps.raw_psycopg import connect as connect_raw
from benchmarks.timestamps import record_run

__all__ = ["connect", "disconnect", "enqueue", "enqueue_many", "prepare"]

django.setup()

#: The maximum number of jobs that are queued for the threads or running in them.
MAX_IN_FLIGHT = 2 * BATCH_SIZE


def connect() -> None:
    """Connect with both psycopg and Django."""
    connect_raw()
    connection.ensure_connection()


def enqueue(number: int) -> None:
    """Insert a row and tell the workers."""
    with connection.cursor() as cursor:
        cursor.execute(INSERT_SQL, [build_payload(number)])


def run_jobs(jobs: queue.SimpleQueue, done: queue.SimpleQueue) -> None:
    """Run jobs in a thread."""
    while True:
        job_id, attempt, text = jobs.get()
        record_run(parse_job_number(text))
        done.put((job_id, attempt))


def run_worker(worker: str) -> None:
    """Claim jobs, run them in threads and mark them done, until SIGTERM."""
    stopping = stop_on_sigterm()
    jobs, done = queue.SimpleQueue(), queue.SimpleQueue()
    for _ in range(concurrency()):
        threading.Thread(target=run_jobs, args=(jobs, done), daemon=True).start()
    connection.ensure_connection()
    handed = 0  # jobs passed to the threads and not yet collected
    finished: dict[int, int] = {}
    with connection.cursor() as cursor:
        cursor.execute("LISTEN bench_job")
        while not stopping.is_set():
            if handed <= MAX_IN_FLIGHT - BATCH_SIZE:
                cursor.execute(CLAIM_SQL, [worker])
                rows = cursor.fetchall()
                for row in rows:
                    jobs.put(row)
                handed += len(rows)
            if not handed and not finished:
                wait_for_notification(connection.connection)
                continue
            back = [done.get() for _ in range(min(handed, BATCH_SIZE))]
            handed -= len(back)
            finished.update(back)
            cursor.execute(SETTLE_SQL, [list(finished), list(finished.values()), worker])
            remove_settled(finished, cursor.fetchall())


if __name__ == "__main__":
    run_worker(sys.argv[1])
