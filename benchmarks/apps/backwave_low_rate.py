"""django_backwave's adapter for `--arrivals`. As a script, it runs a worker that prunes immediately."""

from __future__ import annotations

import os
import sys

from django.core.management import execute_from_command_line

from benchmarks.apps.django_tasks import connect, prepare
from benchmarks.project import workloads

try:
    from django_backwave.core.driver.maintenance_timer import MAINTENANCE_TASKS, PRUNE
except ImportError:  # --source names a release before 0.6
    from django_backwave.core.driver.chores import CHORES as MAINTENANCE_TASKS
    from django_backwave.core.driver.chores import PRUNE

__all__ = ["connect", "enqueue", "prepare"]


def enqueue(number: int) -> None:
    """Enqueue one job. This avoids `enqueue_many`, which gives the workers less information."""
    if os.environ["BENCH_JOB"] == "limited":
        workloads.limited.enqueue(number, number % workloads.TENANT_COUNT)
    else:
        workloads.busy.enqueue(number)


def run_worker() -> None:
    """Run the usual worker, without the random wait for its first prune, which can outlast the whole run."""
    MAINTENANCE_TASKS[PRUNE] = MAINTENANCE_TASKS[PRUNE]._replace(first=0.0)
    execute_from_command_line(["django", "backwave_worker", *sys.argv[1:]])


if __name__ == "__main__":
    run_worker()
