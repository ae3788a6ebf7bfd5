"""django_backwave."""

from __future__ import annotations

import os

from benchmarks.apps.django_tasks import TASK, connect, enqueue, prepare
from django_backwave import enqueue_many as backwave_enqueue_many

__all__ = ["connect", "enqueue", "enqueue_many", "prepare"]

# If set, each job goes to a new queue that no worker has seen.
USE_NEW_QUEUES = os.environ.get("BENCH_FRESH_QUEUES")


def enqueue_many(numbers: list[int]) -> None:
    """Enqueue jobs in one transaction."""
    backwave_enqueue_many(TASK, [((number,), {}) for number in numbers])


def enqueue_on_new_queue(number: int) -> None:
    """Enqueue one job on a queue that nobody has used before."""
    TASK.using(queue_name=f"fresh-{number}").enqueue(number)


if USE_NEW_QUEUES:
    enqueue = enqueue_on_new_queue
