"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

from django_backwave.core.outcome import Failed
from django_backwave.core.protocol import Report

#: The schema of such a job. No other handler takes it, and a Celery task takes no other job.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"


def is_expected(report: Report) -> bool:
    """Whether the task has this failure's exception in its ``throws``.

    Error trackers get every other one: their Celery integration sees only what the task's body raises.
    """
    return isinstance(report.outcome, Failed) and report.outcome.expected


def has_logged(report: Report) -> bool:
    """Whether Celery has reported this failure itself."""
    return isinstance(report.outcome, Failed) and report.outcome.reported
