"""Jobs that are wrong on purpose.

Their names begin with ``shop.jobs``, because existing databases have stored them under those names.
"""

from __future__ import annotations

import os

from shop.jobs import take_once

from django_backwave import Backoff, job
from harness import os_compat

#: The worker of `manage.py shop` excludes this queue, to demonstrate a job that never starts.
QUEUE_WITHOUT_WORKER = "abroad"


@job(name="shop.jobs.take_twice", queue_name="stock", max_attempts=100, backoff=Backoff(base=1, cap=1))
def take_twice(order_id: int) -> None:
    """Run the handler of ``take_once`` without ``atomic``, to show what at-least-once allows.

    A worker that dies after the writes and before the record of its success leaves them there, and
    the next attempt writes them again.
    """
    take_once.func(order_id)


@job(
    name="shop.jobs.print_label",
    queue_name="labels",
    max_attempts=3,
    backoff=Backoff(base=1, jitter=0),
    lease=1,
)
def print_label(order_id: int) -> None:
    """Kill the process that runs it, as a bug in a driver written in C would.

    No handler can report that. The lease lapses, which counts as a failure; after ``max_attempts``
    of them the job is dead-lettered and kills no more workers.
    """
    os.kill(os.getpid(), os_compat.KILL_SIGNAL)
