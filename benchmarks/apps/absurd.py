"""django-absurd, with a task of empty steps. Its worker imports the task by its path."""

from __future__ import annotations

import os

from django.tasks import task
from django_absurd import get_absurd_context

from benchmarks.apps.django_tasks import connect, prepare
from benchmarks.timestamps import record_run

__all__ = ["connect", "enqueue", "prepare"]

STEPS = int(os.environ["BENCH_STEPS"])


@task
def steps(number: int) -> None:
    """Do what `benchmarks.project.workloads.steps` does."""
    record_run(0)
    context = get_absurd_context()
    for step in range(STEPS):
        context.step(f"step:{step}", int)
    record_run(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    steps.enqueue(number)
