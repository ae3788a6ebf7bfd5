"""An adapter for each contestant. Adapters run in the benchmark virtualenv, never in the harness.

Each has `enqueue(number)`. Optional functions are `prepare()`, which creates tables, `enqueue_many(numbers)`,
`connect()`, `disconnect()`, and `run_worker()` for a contestant without a worker command. If the contestant's
API is asynchronous, they are coroutine functions that share one event loop.
"""

from __future__ import annotations

import os

#: The batch size for contestants that can configure one. It equals django_backwave's.
BATCH_SIZE = 250


def database_url() -> str:
    """Return the URL of the run's database."""
    return os.environ["BENCH_DATABASE_URL"]


def broker_url() -> str:
    """Return the URL of the run's broker."""
    return os.environ["BENCH_BROKER_URL"]


def broker_namespace() -> str:
    """Return the run's unique prefix for queues and keys in the broker."""
    return os.environ["BENCH_NAMESPACE"]


def concurrency() -> int:
    """Return how many jobs a worker process runs at the same time."""
    return int(os.environ.get("BENCH_CONCURRENCY", "10"))


def uses_defaults() -> bool:
    """Return whether `--drain` wants the queue's default settings, and not its tuned ones."""
    return "BENCH_DEFAULTS" in os.environ


def is_reliable() -> bool:
    """Return whether `--failures` wants the queue's reliable setup, and not its defaults."""
    return bool(os.environ.get("BENCH_RELIABLE"))


def sequence_length() -> int:
    """Return how many jobs with consecutive numbers must run in order; 0 if none must."""
    return int(os.environ.get("BENCH_SEQUENCE_LENGTH", "0"))


def tasks_per_child() -> int | None:
    """Return Celery's `worker_max_tasks_per_child`, or None for no limit."""
    return int(os.environ.get("BENCH_TASKS_PER_CHILD", "0")) or None
