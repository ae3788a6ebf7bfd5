"""Reads what waits in queues, at a cost that does not grow with the number of jobs."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import NamedTuple

from django.db import connections
from django.db.models import Min, QuerySet

from django_backwave.core.states import READY
from django_backwave.durations import seconds_between
from django_backwave.models import Job
from django_backwave.models.fields import InstantField
from django_backwave.store.database import clock
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.orders import ready_jobs
from django_backwave.store.postgres.scan import scan
from django_backwave.store.reads import monitor
from django_backwave.store.reads.queues import MOST, Number

#: Where the counts of jobs end that can't start yet.
MOST_LATER = 10_000

#: The jobs that one look at names reads, and the most looks.
SAMPLE, MOST_SAMPLES = 200, 50


class Backlog(NamedTuple):
    """A queue's waiting jobs. ``soon`` are those of the later ones that come due within an hour."""

    due: Number = Number()
    later: Number = Number()
    soon: Number = Number()
    limited: Number = Number()


def heads(at: datetime, *, using: str) -> dict[str, tuple[float, list[int]]]:
    """Return all queues with ready jobs: the seconds since the first came due, and their priorities."""
    priorities: defaultdict[str, list[int]] = defaultdict(list)
    if is_postgres(using):
        ages = {queue: -due_in for queue, due_in in scan(None, using=using, now=at).items()}
        for queue, priority in monitor.ready_tracks(limit=MOST, using=using):
            priorities[queue].append(priority)
    else:  # MySQL skips through the index by itself, and SQLite reads only the index
        ages = {}
        for queue, priority, first in (
            ready_jobs(using).values_list("queue", "priority").annotate(Min("due_at"))
        ):
            age = seconds_between(first, at)
            ages[queue] = max(age, ages.get(queue, age))
            priorities[queue].append(priority)
    return {queue: (age, priorities[queue]) for queue, age in ages.items() if priorities[queue]}


def counted(queue: str, priorities: Sequence[int], at: datetime, *, most_due: int, using: str) -> Backlog:
    """Count a queue's ready jobs in one statement, with one index range for each priority."""
    connection = connections[using]
    table = connection.ops.quote_name(Job._meta.db_table)
    bounds = {"<= %(at)s": most_due, "> %(at)s": MOST_LATER, "> %(at)s AND due_at <= %(soon)s": MOST_LATER}

    def count(due: str, most: int) -> str:
        ranges = " UNION ALL ".join(
            f"""SELECT 1 AS one FROM (
                SELECT due_at FROM {table}
                 WHERE state = {READY} AND queue = %(queue)s AND priority = {priority:d} AND due_at {due}
                 ORDER BY due_at LIMIT {most + 1:d}) track"""
            for priority in priorities
        )
        return f"(SELECT COUNT(*) FROM ({ranges} LIMIT {most + 1:d}) jobs)"

    stored = partial(InstantField().get_db_prep_value, connection=connection)
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {', '.join(count(*each) for each in bounds.items())}",
            {"queue": queue, "at": stored(at), "soon": stored(clock.after(at, 3600))},
        )
        found = zip(cursor.fetchone(), bounds.values(), strict=True)
    return Backlog(*(Number(value=min(number, most), more=number > most) for number, most in found))


def samples(jobs: QuerySet[Job]) -> Iterator[tuple[str, str]]:
    """Yield queue and name of the first jobs of each queue. ``jobs`` are in the order of their index."""
    rest = jobs
    for _ in range(MOST_SAMPLES):
        rows = list(rest.values_list("queue", "name")[:SAMPLE])
        yield from rows
        if len(rows) < SAMPLE:
            return
        last = rows[-1][0]  # a queue that had only a part of this look gets a whole one
        rest = jobs.filter(queue__gt=last) if rows[0][0] == last else jobs.filter(queue__gte=last)
