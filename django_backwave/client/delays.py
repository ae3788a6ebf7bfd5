"""Handles a ``run_after`` that is a duration, which counts from the enqueue by the database's clock."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

from django_backwave.base.reprs import short_repr
from django_backwave.base.timestamps import to_project_datetime
from django_backwave.client import datetime_checks
from django_backwave.core.bounds import MAX_SECONDS
from django_backwave.core.work import NewJob
from django_backwave.exceptions import InvalidJob

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask


def check_delay(task: BackWaveTask, delay: timedelta) -> timedelta | None:
    """Validate a timedelta given as ``run_after``. Return None unless it is positive. Raises InvalidJob."""
    what = f"run_after of {task.module_path}"
    if task.json_only:
        raise InvalidJob(
            f"{what} must be a datetime, got {short_repr(delay)}, because Django's @task takes no "
            "other. Add the timedelta to django.utils.timezone.now(), or define the function with @job."
        )
    if delay.total_seconds() > MAX_SECONDS:
        raise InvalidJob(f"{what} must be at most {MAX_SECONDS:,} seconds, got {short_repr(delay)}.")
    return delay if delay > timedelta() else None


def apply_delay(
    task: BackWaveTask, jobs: Sequence[NewJob], *, using: str
) -> tuple[BackWaveTask, list[NewJob]]:
    """Return copies of a task and its jobs whose ``run_after`` is the database's time plus the delay."""
    from django_backwave.store.database import clock, transactions  # this module may load before the models

    delay = task.run_after_delay or timedelta()
    if isinstance(task.expires, float | int) and task.expires <= delay.total_seconds():
        raise InvalidJob(
            f"expires of {task.module_path} must be longer than run_after, because both count from the "
            f"enqueue; got {task.expires:g} and {delay.total_seconds():g} seconds."
        )
    with transactions.closing_lost_connection(using):
        due = clock.read(using) + delay
    datetime_checks.normalize_expiry(task.expires, due, task.module_path)
    return task.with_checked(run_after=to_project_datetime(due)), [
        job._replace(run_after=due) for job in jobs
    ]
