"""django_backwave. The reliable job is atomic, and stops when it is asked to."""

from __future__ import annotations

from functools import partial

from benchmarks.apps import is_reliable
from benchmarks.apps.failures.shared_handler import enqueue_in_failing_transaction, prepare, run_job
from django_backwave import JobContext, JobState, job
from django_backwave.models import Job

__all__ = ["enqueue", "enqueue_and_roll_back", "prepare", "states"]


@job(atomic=is_reliable(), takes_context=True)
def book(context: JobContext, number: int) -> None:
    """Add the job's row to the ledger."""
    if is_reliable():
        run_job(number, context.raise_if_stopped)
    else:
        run_job(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    book.enqueue(number)


enqueue_and_roll_back = partial(enqueue_in_failing_transaction, enqueue)


def states() -> dict[int, str]:
    """Return the state of each job."""
    rows = Job.objects.values_list("payload", "state")
    return {payload["args"][0]: JobState(state).name for payload, state in rows}
