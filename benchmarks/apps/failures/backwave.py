"""django_backwave. The reliable job is atomic, and stops when it is asked to."""

from __future__ import annotations

from functools import partial

from benchmarks.apps import is_reliable
from benchmarks.apps.failures.shop import enqueue_in_failing_transaction, prepare, work
from django_backwave import JobContext, JobState, job
from django_backwave.models import Job

__all__ = ["enqueue", "enqueue_and_roll_back", "prepare", "states"]


@job(atomic=is_reliable(), takes_context=True)
def book(context: JobContext, number: int) -> None:
    """Add the job's row to the ledger."""
    if is_reliable():
        work(number, context.raise_if_stopped)
    else:
        work(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    book.enqueue(number)


enqueue_and_roll_back = partial(enqueue_in_failing_transaction, enqueue)


def states() -> dict[int, str]:
    """Return the state of each job."""
    rows = Job.objects.values_list("payload", "state")
    return {payload["args"][0]: JobState(state).name for payload, state in rows}
