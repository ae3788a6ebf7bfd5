"""How each contestant is used. These modules run in the environment of the contestants, never in the harness.

Each has `prepare()`, which creates tables; `enqueue(number)`; maybe `enqueue_many(numbers)`; maybe
`connect()` and `disconnect()` around these; and maybe `work()`, where a contestant brings no command of its
own. Those of a contestant whose interface is asynchronous are coroutine functions, and run in one event
loop.
"""

from __future__ import annotations

import os

#: Jobs that those take at once who can be told so: as many as a worker of django_backwave does.
BATCH_SIZE = 250


def database_url() -> str:
    """Return the URL of the run's database."""
    return os.environ["BENCH_DATABASE_URL"]


def broker_url() -> str:
    """Return the URL of the run's broker."""
    return os.environ["BENCH_BROKER_URL"]


def broker_namespace() -> str:
    """Return a name that nothing else in the broker has."""
    return os.environ["BENCH_NAMESPACE"]


def concurrency() -> int:
    """Return how many jobs a worker process runs at the same time."""
    return int(os.environ.get("BENCH_CONCURRENCY", "10"))


def is_reliable() -> bool:
    """Say whether `--failures` wants the queue's reliable setup, and not its defaults."""
    return bool(os.environ.get("BENCH_RELIABLE"))


def sequence_length() -> int:
    """Return how many jobs with consecutive numbers must run in order; 0 if none must."""
    return int(os.environ.get("BENCH_SEQUENCE_LENGTH", "0"))


def tasks_per_child() -> int | None:
    """Return after how many tasks a process of Celery's tasks is replaced; None for never."""
    return int(os.environ.get("BENCH_TASKS_PER_CHILD", "0")) or None
