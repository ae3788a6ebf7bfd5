"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

from django_backwave.core.outcome import Failed
from django_backwave.core.protocol import Report

#: The schema of such a job. No other handler takes it, and a Celery task takes no other job.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"

_OUTSIDE = ("billiard.exceptions.WorkerLostError", "billiard.exceptions.TimeLimitExceeded")


def has_traced(report: Report) -> bool:
    """Whether error trackers have seen this failure in the task. A lost or killed task raised nothing."""
    outcome = report.outcome
    return has_logged(report) and isinstance(outcome, Failed) and outcome.error.class_path not in _OUTSIDE


def has_logged(report: Report) -> bool:
    """Whether Celery has reported this failure itself."""
    return isinstance(report.outcome, Failed) and report.outcome.reported
