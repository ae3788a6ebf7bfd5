"""Reads the beginning of the arguments and error messages for a page of jobs. Full values may be huge."""

from collections.abc import Sequence
from uuid import UUID

from django.db.models import CharField
from django.db.models.functions import Substr

from django_backwave.models import Job
from django_backwave.store.reads.failures import last_attempts

#: The number of characters that are read of a payload and of an error message.
PAYLOAD_CHARS = 4_000
MESSAGE_CHARS = 300


def payload_excerpts(jobs: Sequence[Job], *, using: str) -> dict[UUID, str]:
    """Return the beginning of each job's payload, as JSON text."""
    rows = Job.objects.using(using).filter(pk__in=[job.pk for job in jobs])
    return dict(rows.values_list("pk", _first_chars("payload", PAYLOAD_CHARS)))


def message_excerpts(jobs: Sequence[Job], *, using: str) -> dict[UUID, str]:
    """Return the beginning of the message of each job's last attempt."""
    rows = last_attempts(jobs, using=using)
    return dict(rows.values_list("job_id", _first_chars("message", MESSAGE_CHARS)))


def _first_chars(column: str, length: int) -> Substr:
    return Substr(column, 1, length, output_field=CharField())
