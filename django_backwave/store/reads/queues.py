"""Lists pauses, and counts a queue's jobs up to a bound."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from django.db import connections
from django.db.models import QuerySet

from django_backwave.core.states import READY
from django_backwave.models import Job, Pause
from django_backwave.models.fields import InstantField
from django_backwave.store.reads import lookups

#: The upper bounds for counts of jobs, for the list of a queue's priorities, and for the list of pauses.
MAX_COUNT = 100_000
MAX_PRIORITIES = 300
MAX_PAUSES = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class BoundedCount:
    """A count that stops at a bound. ``more``: the true count is higher than ``value``."""

    value: int = 0
    more: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}{'+' if self.more else ''}"

    def __bool__(self) -> bool:
        return bool(self.value or self.more)

    def __add__(self, other: BoundedCount) -> BoundedCount:
        return BoundedCount(value=self.value + other.value, more=self.more or other.more)


def list_pauses(kind: Pause.Kind, *, using: str) -> list[Pause]:
    """Return the pauses of one kind, sorted by target, up to ``MAX_PAUSES``."""
    return list(Pause.objects.using(using).filter(kind=kind).order_by("target")[:MAX_PAUSES])


def count_up_to(jobs: QuerySet[Any], limit: int) -> BoundedCount:
    """Count jobs up to a bound."""
    number = jobs[: limit + 1].count()
    return BoundedCount(value=min(number, limit), more=number > limit)


def count_jobs_ahead(
    job: Job, paused_names: Collection[str], *, most: int, at: datetime, using: str
) -> BoundedCount:
    """Count the jobs that claims take before a due job, among the first ``most`` of its queue."""
    connection = connections[using]
    jobs = connection.ops.quote_name(Job._meta.db_table)
    # Add an empty name, because SQL's IN needs at least one value.
    names = {f"name{number}": name for number, name in enumerate(["", *paused_names])}
    priorities = lookups.ready_queue_priorities(queue=job.queue, limit=MAX_PRIORITIES, using=using)

    def head(priority: int, due_by: str) -> str:
        return f"""SELECT * FROM (
            SELECT id, name, due_at, expires_at FROM {jobs}
             WHERE state = {READY} AND queue = %(queue)s AND priority = {priority:d} AND due_at <= {due_by}
             ORDER BY due_at, id LIMIT {most + 1:d}) head"""

    # Query each priority separately, so that the index scan stops before the jobs that are not due yet.
    heads = [head(priority, "%(at)s") for _, priority in priorities if priority > job.priority]
    heads.append(head(job.priority, "%(due)s") + " WHERE due_at < %(due)s OR id < %(id)s")
    sql = f"""
        SELECT COUNT(*), COUNT(CASE WHEN (expires_at IS NULL OR expires_at > %(at)s)
                   AND name NOT IN ({", ".join(f"%({each})s" for each in names)}) THEN 1 END)
          FROM ({" UNION ALL ".join(heads)} LIMIT {most + 1:d}) ahead"""
    stored = partial(InstantField().get_db_prep_value, connection=connection)
    job_id = Job._meta.pk.get_db_prep_value(job.pk, connection)
    with connection.cursor() as cursor:
        values = {"queue": job.queue, "at": stored(at), "due": stored(job.due_at), "id": job_id}
        cursor.execute(sql, values | names)
        seen, claimable = cursor.fetchone()
    return BoundedCount(value=min(claimable, most), more=seen > most)
