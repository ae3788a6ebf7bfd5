"""A sync and an async task that only record when they ran."""

from __future__ import annotations

import os

from django.tasks import task

from benchmarks.timestamps import record_run

if "BENCH_JOB" in os.environ:  # so that a worker of django_backwave knows them
    from benchmarks.project import loops, workloads  # noqa: F401


@task()
def noop(number: int) -> None:
    """Run in a thread."""
    record_run(number)


if os.environ.get("BENCH_ASYNC"):  # not every backend takes coroutine functions

    @task()
    async def async_noop(number: int) -> None:
        """Run in an event loop."""
        record_run(number)
