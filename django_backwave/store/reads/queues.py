"""Reads the pauses and bounded counts of queues."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import QuerySet

from django_backwave.core.states import READY, JobState
from django_backwave.models import Job, Lease, Pause
from django_backwave.models.fields import InstantField, by_instant
from django_backwave.store.database import clock
from django_backwave.store.reads import monitor

#: Numbers end here, for each pair of queue and priority; so do the lists of such pairs and of pauses.
MOST, MOST_TRACKS, MOST_PAUSES = 100_000, 300, 500

#: Running jobs that are looked at, of all queues together.
MOST_RUNNING = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Number:
    """A count, and whether it is more than that."""

    value: int = 0
    more: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}{'+' if self.more else ''}"

    def __bool__(self) -> bool:
        return bool(self.value or self.more)

    def __add__(self, other: Number) -> Number:
        return Number(value=self.value + other.value, more=self.more or other.more)


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueLine:
    """One queue on the page."""

    queue: str
    ready: Number
    due: Number
    oldest_due: datetime | None
    running: Number
    pause: Pause | None


def paused(kind: Pause.Kind, *, using: str) -> list[Pause]:
    """Return what is paused of a kind, in order, as far as a page shows it."""
    return list(Pause.objects.using(using).filter(kind=kind).order_by("target").readable()[:MOST_PAUSES])


def queue_lines(others: Iterable[str] = (), *, using: str, now: datetime | None = None) -> list[QueueLine]:
    """Return the queues that have ready or running jobs, those that are paused, and these others."""
    pauses = {pause.target: pause for pause in paused(Pause.Kind.QUEUE, using=using)}
    tracks = monitor.ready_tracks(limit=MOST_TRACKS + 1, using=using)
    ready = backlogs(tracks[:MOST_TRACKS], most=MOST, at=clock.read(using, now), using=using)
    rest = Number(more=len(tracks) > MOST_TRACKS)
    running = _running(using)
    queues = sorted({*ready, *running, *pauses, *others})
    return [
        QueueLine(
            queue=queue,
            ready=ready[queue].ready + rest,
            due=ready[queue].due + rest,
            oldest_due=ready[queue].oldest_due,
            running=running.get(queue, Number()),
            pause=pauses.get(queue),
        )
        for queue in queues
    ]


class Backlog(NamedTuple):
    """A queue's ready jobs, those of them that are due, and since when the oldest is."""

    ready: Number = Number()
    due: Number = Number()
    oldest_due: datetime | None = None


def backlogs(
    tracks: Iterable[tuple[str, int]], *, most: int, at: datetime, using: str
) -> defaultdict[str, Backlog]:
    """Count up to ``most`` jobs of each pair of queue and priority; return the sums by queue."""
    found: defaultdict[str, Backlog] = defaultdict(Backlog)
    for queue, priority in tracks:
        jobs = Job.objects.using(using).filter(state=JobState.READY.value, queue=queue, priority=priority)
        jobs = jobs.order_by(by_instant("due_at"))  # or PostgreSQL may read the table and not the index
        due, before = jobs.filter(due_at__lte=at), found[queue]
        dues = filter(None, (before.oldest_due, *due.values_list("due_at", flat=True)[:1]))
        found[queue] = Backlog(
            before.ready + count(jobs, most), before.due + count(due, most), min(dues, default=None)
        )
    return found


def count(jobs: QuerySet[Any], most: int) -> Number:
    """Count jobs up to a bound."""
    number = jobs[: most + 1].count()
    return Number(value=min(number, most), more=number > most)


def ahead_of(job: Job, *, most: int, at: datetime, using: str) -> Number:
    """Count the jobs that claims take before a due job, among the first ``most`` of its queue."""
    connection = connections[using]
    jobs, pauses = (connection.ops.quote_name(model._meta.db_table) for model in (Job, Pause))
    tracks = monitor.ready_tracks(queue=job.queue, limit=MOST_TRACKS, using=using)

    def head(priority: int, due_by: str) -> str:
        return f"""SELECT * FROM (
            SELECT id, name, due_at, expires_at FROM {jobs}
             WHERE state = {READY} AND queue = %(queue)s AND priority = {priority:d} AND due_at <= {due_by}
             ORDER BY due_at, id LIMIT {most + 1:d}) head"""

    # One index range for each priority, so that jobs that are due later are never read.
    heads = [head(priority, "%(at)s") for _, priority in tracks if priority > job.priority]
    heads.append(head(job.priority, "%(due)s") + " WHERE due_at < %(due)s OR id < %(id)s")
    sql = f"""
        SELECT COUNT(*), COUNT(CASE WHEN (expires_at IS NULL OR expires_at > %(at)s)
                   AND name NOT IN (SELECT target FROM {pauses} WHERE kind = 'name') THEN 1 END)
          FROM ({" UNION ALL ".join(heads)} LIMIT {most + 1:d}) ahead"""
    stored = partial(InstantField().get_db_prep_value, connection=connection)
    job_id = Job._meta.pk.get_db_prep_value(job.pk, connection)
    with connection.cursor() as cursor:
        cursor.execute(sql, {"queue": job.queue, "at": stored(at), "due": stored(job.due_at), "id": job_id})
        seen, claimable = cursor.fetchone()
    return Number(value=min(claimable, most), more=seen > most)


def _running(using: str) -> dict[str, Number]:
    leases = Lease.objects.using(using).order_by().values_list("queue", flat=True)
    queues = list(leases[: MOST_RUNNING + 1])
    more = len(queues) > MOST_RUNNING
    return {queue: Number(value=count, more=more) for queue, count in Counter(queues).items()}
