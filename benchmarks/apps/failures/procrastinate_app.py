"""procrastinate in Django. The reliable setup retries, aborts at a shutdown, and retries stalled jobs."""

from __future__ import annotations

from functools import partial

from django.apps import apps
from procrastinate import JobContext, RetryStrategy
from procrastinate.contrib.django import app
from procrastinate.exceptions import JobAborted

from benchmarks.apps import is_reliable
from benchmarks.apps.failures.shared_handler import enqueue_in_failing_transaction, prepare, run_job

__all__ = ["enqueue", "enqueue_and_roll_back", "prepare", "states"]

RETRY = RetryStrategy(max_attempts=10, exponential_wait=2) if is_reliable() else False


@app.task(name="book", pass_context=True, retry=RETRY)
def book(context: JobContext, number: int) -> None:
    """Add the job's row to the ledger."""

    def stop_if_asked() -> None:
        if is_reliable() and context.should_abort():
            raise JobAborted

    run_job(number, stop_if_asked)


if is_reliable():

    @app.periodic(cron="* * * * *")
    @app.task(queueing_lock="rescue")
    async def rescue(timestamp: int) -> None:
        """Retry the jobs of workers whose heartbeat has stopped."""
        for stalled in await app.job_manager.get_stalled_jobs():
            await app.job_manager.retry_job(stalled)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    book.defer(number=number)


enqueue_and_roll_back = partial(enqueue_in_failing_transaction, enqueue)


def states() -> dict[int, str]:
    """Return the state of each job."""
    rows = apps.get_model("procrastinate.ProcrastinateJob").objects.filter(task_name="book")
    return {row.args["number"]: row.status for row in rows}
