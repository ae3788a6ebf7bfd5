"""django-ox and django-tasks-db, which differ only in their settings and their tables."""

from __future__ import annotations

from django.apps import apps
from django.tasks import task

from benchmarks.apps.failures.shop import prepare, rolled_back, work

__all__ = ["enqueue", "enqueue_and_roll_back", "prepare", "states"]


@task
def book(number: int) -> None:
    """Run."""
    work(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    book.enqueue(number)


def enqueue_and_roll_back(numbers: list[int]) -> None:
    """Enqueue jobs in a transaction that rolls back."""
    with rolled_back():
        for number in numbers:
            enqueue(number)


def states() -> dict[int, str]:
    """Return the state of each job."""
    if apps.is_installed("django_ox"):
        return {row.args[0]: row.status for row in apps.get_model("django_ox.OxTask").objects.all()}
    rows = apps.get_model("django_tasks_database.DBTaskResult").objects.all()
    return {row.args_kwargs["args"][0]: row.status for row in rows}
