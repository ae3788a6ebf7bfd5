"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

from django_backwave.core.outcome import Failed
from django_backwave.core.protocol import Report

#: The schema of such a job. No other handler takes it, and a Celery task takes no other job.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"


def has_logged(report: Report) -> bool:
    """Whether Celery has reported this failure itself. A task's job is given up at once in just that case."""
    return report.job.schema == SCHEMA and isinstance(report.outcome, Failed) and report.outcome.final
