"""Inserts many jobs through the ORM."""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.core.work import NewJob
from django_backwave.models import Job


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs that were enqueued at this instant."""
    Job.objects.using(using).bulk_create(Job(**Job.values_of(job, at)) for job in jobs)
