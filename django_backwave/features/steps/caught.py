"""Tells the log, the trace and error trackers of a step's failure that its handler has caught."""

from django_backwave.base.internal_signals import GivenUp, given_up, reporting_attempt
from django_backwave.client.notes import Notes
from django_backwave.core.work import Claimed
from django_backwave.exceptions import GiveUp
from django_backwave.logs import get_logger
from django_backwave.worker.running.frames import forget_variables

logger = get_logger("worker")

_LINE = "action=step_failed job=%s name=%s step=%s: the handler has caught StepFailed"


def report_caught_step(job: Claimed, notes: Notes, step: str, error: BaseException) -> None:
    """Report a caught failure. Call this in a copy of the handler's context.

    A ``GiveUp`` is raised on purpose, and gets only a warning.
    """
    if isinstance(error, GiveUp):
        logger.warning(_LINE, job.job_id, job.name, step, exc_info=error)
        return
    notes.caught = error
    reporting_attempt.set(True)
    forget_variables(error)
    failed = GivenUp(
        id=str(job.job_id), name=job.name, outcome="step_failed", cause=step, error=error, scopes=notes.scopes
    )
    given_up.send_robust(None, job=failed)  # first: Sentry takes an exception only once
    logger.error(_LINE, job.job_id, job.name, step, exc_info=error)
