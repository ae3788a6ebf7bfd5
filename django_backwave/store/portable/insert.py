"""Inserts many jobs through the ORM."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_backwave.core.work import NewJob
from django_backwave.models import Job

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs that were enqueued at this instant."""
    Job.objects.using(using).bulk_create(Job(**Job.values_of(job, at)) for job in jobs)
