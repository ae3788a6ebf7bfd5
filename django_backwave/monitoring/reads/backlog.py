"""Reads the backlog of queues, at a cost that doesn't grow with the number of jobs."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Case, Min, QuerySet, Value, When

from django_backwave.base.durations import seconds_between
from django_backwave.core.states import READY
from django_backwave.models import Job
from django_backwave.models.fields import InstantField
from django_backwave.models.readable import Readable, read_unfiltered_first, require_readable
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.postgres.scan import scan
from django_backwave.store.reads import lookups
from django_backwave.store.reads.queues import MAX_COUNT, BoundedCount

#: The maximum number of statements that ``sample_job_names`` runs.
MAX_SAMPLE_STATEMENTS = 50

#: The maximum number of jobs that one statement of ``count_small_queues`` reads.
MAX_JOBS_PER_STATEMENT = 10_000

#: Seconds within which a job is due "soon".
SOON_SECONDS = 3600


class Backlog(NamedTuple):
    """The counts of a queue's waiting jobs.

    Ready jobs are either ``due`` or ``later``, and ``soon`` are the later ones that are due within an hour.
    ``limited`` jobs wait under a limit. ``after`` jobs wait for other jobs, and ``held`` are those among them
    that wait for a failed job.
    """

    due: BoundedCount = BoundedCount()
    later: BoundedCount = BoundedCount()
    soon: BoundedCount = BoundedCount()
    limited: BoundedCount = BoundedCount()
    after: BoundedCount = BoundedCount()
    held: BoundedCount = BoundedCount()


class QueueCounts(NamedTuple):
    """Job counts per queue. ``more`` means that counting stopped at its bound, so any queue may have more."""

    by_queue: Counter[str]
    more: bool = False

    def for_queue(self, queue: str) -> BoundedCount:
        """Return the count for one queue."""
        return BoundedCount(value=self.by_queue[queue], more=self.more)


def count_by_queue(jobs: Readable[Job], limit: int) -> QueueCounts:
    """Return the number of jobs in each queue, counting only the first ``limit`` of ``jobs``."""
    counts = Counter[str](dict(_count_jobs_by_columns(jobs, ["queue"], limit + 1)))
    return QueueCounts(counts, counts.total() > limit)


def _count_jobs_by_columns(jobs: Readable[Job], columns: list[str], limit: int) -> list[Any]:
    """Group the first ``limit`` jobs by ``columns``. Return groups with their counts, sorted by queue."""
    first, listed = jobs.values(*columns)[:limit], ", ".join(columns)
    sql, params = first.query.get_compiler(jobs.db).as_sql()
    with connections[jobs.db].cursor() as cursor:
        cursor.execute(
            f"SELECT {listed}, COUNT(*) FROM ({sql}) jobs GROUP BY {listed} ORDER BY queue", params
        )
        return list(cursor.fetchall())


def read_queue_due_ages(at: datetime, *, using: str) -> dict[str, tuple[float, list[int]]]:
    """Return, for each queue with ready jobs, the seconds since its oldest job came due, and its priorities.

    The seconds are negative if no job of the queue is due yet.
    """
    if not is_postgres(using):
        return read_unfiltered_first(partial(_read_due_ages_with_group_by, ready_jobs(using), at))
    priorities: defaultdict[str, list[int]] = defaultdict(list)
    for queue, priority in lookups.ready_queue_priorities(limit=MAX_COUNT, using=using):
        priorities[queue].append(priority)
    waits = scan(None, using=using, now=at).due
    return {queue: (-due_in, priorities[queue]) for queue, due_in in waits.items() if priorities[queue]}


def _read_due_ages_with_group_by(jobs: QuerySet[Job], at: datetime) -> dict[str, tuple[float, list[int]]]:
    """Return each queue's oldest due age and its priorities, using one GROUP BY.

    This is fast on MySQL, which uses a loose index scan, and on SQLite, which reads only the index.
    """
    found: dict[str, tuple[float, list[int]]] = {}
    for queue, priority, first in jobs.values_list("queue", "priority").annotate(Min("due_at")):
        require_readable(isinstance(queue, str) and isinstance(priority, int))
        age, priorities = found.get(queue, (-math.inf, []))
        found[queue] = max(age, seconds_between(first, at)), [*priorities, priority]
    return found


def count_ready_jobs(
    queue: str, priorities: Sequence[int], at: datetime, *, most_due: int, most_later: int, using: str
) -> Backlog:
    """Count a queue's ready jobs in one statement, with one index range for each priority."""
    connection = connections[using]
    table = connection.ops.quote_name(Job._meta.db_table)
    bounds = {"<= %(at)s": most_due, "> %(at)s": most_later, "> %(at)s AND due_at <= %(soon)s": most_later}

    def count_sql(due: str, limit: int) -> str:
        ranges = " UNION ALL ".join(
            f"""SELECT 1 AS one FROM (
                SELECT due_at FROM {table}
                 WHERE state = {READY} AND queue = %(queue)s AND priority = {priority:d} AND due_at {due}
                 ORDER BY due_at LIMIT {limit + 1:d}) track"""
            for priority in priorities
        )
        return f"(SELECT COUNT(*) FROM ({ranges} LIMIT {limit + 1:d}) jobs)"

    stored = partial(InstantField().get_db_prep_value, connection=connection)
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {', '.join(count_sql(*each) for each in bounds.items())}",
            {"queue": queue, "at": stored(at), "soon": stored(clock.add_seconds(at, SOON_SECONDS))},
        )
        found = zip(cursor.fetchone(), bounds.values(), strict=True)
    return Backlog(*(BoundedCount(value=min(number, most), more=number > most) for number, most in found))


def count_small_queues(queues: Collection[str], at: datetime, *, most: int, using: str) -> dict[str, Backlog]:
    """Count the jobs of many queues per statement, except for ``held``. No count is above ``most``.

    The queue at which a statement reaches its bound is left out, so every large queue is.
    """
    ready_phase = Case(
        When(due_at__lte=at, then=Value("due")),
        When(due_at__lte=clock.add_seconds(at, SOON_SECONDS), then=Value("soon")),
        default=Value("later"),
    )
    waiting_phase = Case(When(lane=None, then=Value("after")), When(lane__gt="", then=Value("limited")))
    counts, size = {queue: Counter[str]() for queue in queues}, min(most, MAX_JOBS_PER_STATEMENT)
    for jobs in (
        ready_jobs(using).annotate(phase=ready_phase).order_by("queue", "priority", "due_at"),
        waiting_jobs(using).annotate(phase=waiting_phase).order_by("queue", "lane"),
    ):
        rest: Any = jobs
        while rows := _count_jobs_by_columns(rest, ["queue", "phase"], size):
            for queue, phase, number in rows:
                if queue in counts:
                    counts[queue][phase] = number
            if sum(number for *_, number in rows) < size:
                break
            last = rows[-1][0]
            counts.pop(last, None)
            rest = jobs.filter(queue__gt=last)
    return {queue: _backlog_from_phases(phases) for queue, phases in counts.items()}


def _backlog_from_phases(counts: Counter[str]) -> Backlog:
    counts["later"] += counts["soon"]
    return Backlog(**{phase: BoundedCount(value=number) for phase, number in counts.items() if phase})


def sample_job_names(jobs: Readable[Job], size: int) -> Iterator[tuple[str, str]]:
    """Yield (queue, job name) for the first ``size`` jobs of each queue. ``jobs`` must be sorted by queue."""
    rest = jobs
    for _ in range(MAX_SAMPLE_STATEMENTS):
        rows = _count_jobs_by_columns(rest, ["queue", "name"], size)
        yield from ((queue, name) for queue, name, _ in rows)
        if sum(count for *_, count in rows) < size:
            return
        # The limit may have cut off the last queue's jobs. Read that queue again in the next statement,
        # unless it filled this statement alone.
        last = rows[-1][0]
        rest = jobs.filter(queue__gt=last) if rows[0][0] == last else jobs.filter(queue__gte=last)
