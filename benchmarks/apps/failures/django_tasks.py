"""django-ox and django-tasks-db, which differ only in their settings and their tables."""

from __future__ import annotations

from functools import partial

from django.apps import apps
from django.tasks import task

from benchmarks.apps.failures.shared_handler import enqueue_in_failing_transaction, prepare, run_job

__all__ = ["enqueue", "enqueue_and_roll_back", "prepare", "states"]


@task
def book(number: int) -> None:
    """Add the job's row to the ledger."""
    run_job(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    book.enqueue(number)


enqueue_and_roll_back = partial(enqueue_in_failing_transaction, enqueue)


def states() -> dict[int, str]:
    """Return the state of each job."""
    if apps.is_installed("django_ox"):
        return {row.args[0]: row.status for row in apps.get_model("django_ox.OxTask").objects.all()}
    rows = apps.get_model("django_tasks_database.DBTaskResult").objects.all()
    return {row.args_kwargs["args"][0]: row.status for row in rows}
