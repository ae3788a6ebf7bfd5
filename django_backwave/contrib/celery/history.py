"""What the earlier attempts of a task's job mean to Celery."""

from typing import NamedTuple

from django_backwave.client.context import JobContext
from django_backwave.core.outcome import DATA_REFUSED, TIMED_OUT_CLASS
from django_backwave.core.states import FAILURES, AttemptOutcome
from django_backwave.exceptions import ProcessDied, Retry
from django_backwave.models import Attempt
from django_backwave.store import celery as store
from django_backwave.store.reads.monitor import attempts_before


class TaskRetry(Retry):
    """The task has called ``retry()``."""


class TaskRejected(Retry):
    """The task has asked for its message to be delivered again."""


class TaskInterrupted(Retry):
    """Something outside the task has failed, and Celery doesn't know of it yet."""


def _path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


_ASKED_FOR = {_path(TaskRetry), _path(TaskRejected)}
_CUT_OFF = {TIMED_OUT_CLASS, *map(_path, (TaskInterrupted, ProcessDied, SystemExit, KeyboardInterrupt))}
_REFUSED = DATA_REFUSED.error.message


class Past(NamedTuple):
    """What has happened since the job's last requeue.

    ``cut_off``: the task has started, and Celery knows of no end. ``timed_out``: its time limit did that.
    """

    retries: int = 0
    failures: int = 0
    requeued: bool = False
    revoked: bool = False
    cut_off: bool = False
    timed_out: bool = False


def read(context: JobContext) -> Past:
    """Return the past of an attempt. The first one needs no query."""
    if context.attempt == 1:
        return Past()
    job_id, using = context.job_id, context.database
    attempts = attempts_before(job_id, context.attempt, using=using)
    failures = [each for each in attempts if each.outcome in FAILURES]
    forgiven = failures[: max(0, len(failures) - context.failures)]  # a requeue starts again from 0
    since = max((each.number for each in (*forgiven, *filter(_ended_the_job, attempts))), default=0)
    started, revoked = (
        store.marked([job_id], name, using=using).get(job_id, 0) for name in (store.STARTED, store.REVOKED)
    )
    last = next((each for each in attempts if each.number == started > since), None)
    in_order = last is not None and (last.outcome == AttemptOutcome.SNOOZED or last.error_class in _ASKED_FOR)
    return Past(
        retries=sum(each.number > since and each.error_class == _path(TaskRetry) for each in failures),
        failures=sum(each.number > since for each in failures),
        requeued=since > 0,
        revoked=revoked > since,
        cut_off=started > since and not in_order,
        timed_out=last is not None and last.error_class == TIMED_OUT_CLASS,
    )


def _ended_the_job(attempt: Attempt) -> bool:
    if attempt.outcome == AttemptOutcome.FAILED:
        return attempt.error_class not in _ASKED_FOR | _CUT_OFF and attempt.message != _REFUSED
    return bool(attempt.outcome == AttemptOutcome.CANCELLED)
