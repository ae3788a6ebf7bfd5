"""Inserts many jobs, or their latches, through the ORM."""

from collections.abc import Sequence
from datetime import datetime
from itertools import batched
from uuid import UUID

from django_backwave.core.latches import NewLatch
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Latch


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs that were enqueued at this instant."""
    Job.objects.using(using).bulk_create(Job(**Job.values_of(job, at)) for job in jobs)


def insert_latches(parents: Sequence[NewLatch], children: Sequence[UUID], if_failed: str, using: str) -> None:
    """Insert a latch for each pair of a parent and a child."""
    latches = (
        Latch(parent_id=parent, child_id=child, if_failed=if_failed, ended_as=ended_as, fresh=fresh)
        for child in children
        for parent, ended_as, fresh in parents
    )
    for batch in batched(latches, 2000):
        Latch.objects.using(using).bulk_create(batch)
