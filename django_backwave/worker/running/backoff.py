"""Calls a job's custom backoff function to decide when to retry a failure."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from django_backwave.client import results
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.payload import short_repr
from django_backwave.compat import TaskError
from django_backwave.core.bounds import MAX_SECONDS
from django_backwave.core.outcome import Failed, Outcome
from django_backwave.core.policy import Backoff, seconds_in_range
from django_backwave.core.work import Claimed
from django_backwave.logs import get_logger
from django_backwave.models import Attempt

logger = get_logger("worker")


def apply_custom_backoff(
    outcome: Outcome,
    task: BackWaveTask,
    job: Claimed,
    *,
    worker: str,
    raised: BaseException | None,
    earlier: Callable[[], Sequence[Attempt]],
) -> Outcome:
    """Return the outcome with the delay from the task's backoff function, if the job will be retried."""
    if not isinstance(outcome, Failed) or isinstance(task.backoff, Backoff):
        return outcome
    if outcome.final or outcome.delay is not None or job.failures + 1 >= job.max_attempts:
        return outcome
    try:
        result = results.from_claim(job, task, worker, earlier=earlier())
        error = outcome.error
        result.errors.append(TaskError(exception_class_path=error.class_path, traceback=error.traceback))
        delay = task.backoff(raised, result)
        return (
            replace(outcome, final=True)
            if delay is None
            else replace(outcome, delay=_delay_in_seconds(delay))
        )
    except Exception:
        logger.exception(
            "action=backoff_failed job=%s name=%s: the default backoff is used", job.job_id, job.name
        )
        return outcome


def _delay_in_seconds(delay: object) -> float:
    seconds = seconds_in_range(delay, below=MAX_SECONDS)
    if seconds is None:
        raise ValueError(
            f"A backoff function must return seconds, a timedelta or None, got {short_repr(delay)}."
        )
    return seconds
