"""Inserts many jobs, or their latches, without a model instance for each."""

from collections.abc import Sequence
from datetime import datetime
from uuid import UUID

from django_backwave.core import work
from django_backwave.core.latches import NewLatch
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Latch
from django_backwave.store.database.bulk_insert import insert_columns


def insert(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs with the enqueue time ``at``. Columns that a job doesn't set get the model's default."""
    defaults = {
        field.attname: [field.get_default()] * len(jobs)
        for field in Job._meta.concrete_fields
        if not field.null
    }
    insert_columns(Job, defaults | work.enqueue_columns(jobs, at), using)


def insert_latches(parents: Sequence[NewLatch], children: Sequence[UUID], if_failed: str, using: str) -> None:
    """Insert a latch (the row that makes a child wait for a parent) for each pair of parent and child.

    A child's latches get ascending ids in the order of ``parents``.
    """
    rows = [(child, if_failed, *parent) for child in children for parent in parents]
    names = ("child_id", "if_failed", "parent_id", "ended_as", "fresh")
    insert_columns(Latch, dict(zip(names, zip(*rows, strict=True), strict=True)), using)
