"""A sync and an async task that record when they ran. With BENCH_ORM_JOB, they first run two queries."""

from __future__ import annotations

import os

from django.tasks import task

from benchmarks.project.models import aincrement_balance, increment_balance
from benchmarks.timestamps import record_run

HAS_QUERIES = "BENCH_ORM_JOB" in os.environ

if "BENCH_JOB" in os.environ:  # so that a worker of django_backwave knows them
    from benchmarks.project import loops, workloads  # noqa: F401


@task()
def noop(number: int) -> None:
    """Run in a thread."""
    if HAS_QUERIES:
        increment_balance(number)
    record_run(number)


if os.environ.get("BENCH_ASYNC"):  # not every backend takes coroutine functions

    @task()
    async def async_noop(number: int) -> None:
        """Run in an event loop."""
        if HAS_QUERIES:
            await aincrement_balance(number)
        record_run(number)
