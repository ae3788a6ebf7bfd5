"""Celery on Redis. The reliable setup sends on commit, acknowledges late, retries, and shuts down softly."""

from __future__ import annotations

import json
from functools import partial

from celery import Celery
from celery.states import READY_STATES
from redis import Redis

from benchmarks.apps import broker_namespace, broker_url, is_reliable
from benchmarks.apps.failures.shared_handler import enqueue_in_failing_transaction, run_job
from benchmarks.failures.journal import JOB_NUMBERS
from benchmarks.failures.setups import VISIBILITY_TIMEOUT

PREFIX = f"{broker_namespace()}:"

transport_options: dict[str, object] = {"global_keyprefix": PREFIX}
task_options: dict[str, object] = {}

# A result backend is not a default, but without one a task has no state to read.
app = Celery("failures", broker=broker_url(), backend=broker_url())
if is_reliable():
    app.conf.update(
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        worker_soft_shutdown_timeout=20,
        visibility_timeout=VISIBILITY_TIMEOUT,
    )
    transport_options |= {"visibility_timeout": VISIBILITY_TIMEOUT, "unacked_restore_throttle": 1}
    # A retry that waits for longer than the visibility timeout would be delivered twice.
    task_options |= {"autoretry_for": [Exception], "max_retries": 10}
    task_options |= {"retry_backoff": True, "retry_backoff_max": 60}
app.conf.update(
    broker_transport_options=transport_options, result_backend_transport_options=transport_options
)


@app.task(name="book", **task_options)
def book(number: int) -> None:
    """Add the job's row to the ledger."""
    run_job(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    send = book.apply_async_on_commit if is_reliable() else book.apply_async
    send([number], task_id=str(number))


enqueue_and_roll_back = partial(enqueue_in_failing_transaction, enqueue)


def states() -> dict[int, str]:
    """Return the state of each job that has a message in Redis, or a final result.

    Celery calls any other task pending, but nothing can deliver it again.
    """
    with Redis.from_url(broker_url()) as client:
        queued = [json.loads(message) for message in client.lrange(f"{PREFIX}celery", 0, -1)]
        delivered = [json.loads(entry)[0] for entry in client.hvals(f"{PREFIX}unacked")]
    results = {number: app.AsyncResult(str(number)).state for number in JOB_NUMBERS}
    return (
        {number: state for number, state in results.items() if state in READY_STATES}
        | {int(message["headers"]["id"]): "queued" for message in queued}
        | {int(message["headers"]["id"]): "unacknowledged" for message in delivered}
    )


def clean() -> None:
    """Remove the trial's keys from Redis."""
    with Redis.from_url(broker_url()) as client:
        for key in client.scan_iter(f"{PREFIX}*"):
            client.delete(key)
