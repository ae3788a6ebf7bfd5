"""Chooses the engine (PostgreSQL or portable) that inserts many jobs or latches.

This is apart from ``engines.py``, so that a process that only enqueues doesn't import a worker's queries.
"""

from collections.abc import Sequence
from datetime import datetime
from uuid import UUID

from django_backwave.core.latches import NewLatch
from django_backwave.core.work import NewJob
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.portable import insert as portable
from django_backwave.store.postgres import insert as postgres


def insert_jobs(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Insert jobs, with ``at`` as their enqueue time."""
    (postgres if is_postgres(using) else portable).insert(jobs, at, using)


def insert_latches(parents: Sequence[NewLatch], children: Sequence[UUID], if_failed: str, using: str) -> None:
    """Insert a latch (the row that makes a child wait for a parent) for each pair of parent and child."""
    (postgres if is_postgres(using) else portable).insert_latches(parents, children, if_failed, using)
