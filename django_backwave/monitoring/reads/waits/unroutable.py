"""Finds the jobs that workers keep returning to the queue, at a cost that doesn't grow with the backlog.

Such jobs have ``first_due_at`` set, but that column has no index. However, a returned job is always due again
within ``MAX_UNROUTABLE_DELAY`` seconds. So it is enough to read the jobs that are due around now, from the
indexes of ready, limited and running jobs.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import batched, chain, islice
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models.expressions import RawSQL

from django_backwave.core.policy import MAX_UNROUTABLE_DELAY
from django_backwave.core.states import READY, RUNNING, WAITING
from django_backwave.models import Job
from django_backwave.models.fields import InstantField, safe_timestamp_sql
from django_backwave.monitoring.reads.waits import backdated
from django_backwave.monitoring.reads.waits.wait_verdicts import UNROUTABLE_IN_LANE_SECONDS
from django_backwave.store.common.pending_jobs import waiting_jobs
from django_backwave.store.database import clock

#: A job that a worker returns to the queue is due again within this many seconds. The 5 extra seconds cover
#: a job that is returned while the query runs.
LOOKAHEAD_SECONDS = MAX_UNROUTABLE_DELAY + 5.0

#: The maximum number of rows that are read from all index ranges together, and from a single range.
MAX_ROWS = 20_000
MAX_ROWS_PER_RANGE = 5_000

#: The maximum number of index ranges in total, and per statement. SQLite allows 500 SELECTs in a UNION.
MAX_RANGES = 1_000
MAX_RANGES_PER_STATEMENT = 200

#: The jobs that wait under limits are read in pages: at most this many per queue, of ``PAGE_SIZE`` rows each.
MAX_PAGES = 5
PAGE_SIZE = 500


class ReleasedJob(NamedTuple):
    """A job that workers keep returning to the queue. ``age`` is the seconds since it was first due."""

    queue: str
    name: str
    age: float
    job_id: UUID
    is_unroutable: bool


class _IndexRange(NamedTuple):
    """The SQL clauses that select adjacent rows of one index.

    ``most`` is the row limit. If it is None, the range gets an equal share of ``MAX_ROWS``.
    """

    index_name: str
    where: str
    params: Sequence[Any]
    order: str
    most: int | None = None


class _DueTimeBounds(NamedTuple):
    """Three timestamps in the database's format: shortly before now, now, and the end of the lookahead."""

    lately: Any
    at: Any
    end: Any

    def index_ranges_around_now(self, index: str, where: str, *params: Any) -> Iterator[_IndexRange]:
        """Yield two index ranges: the jobs that will be due soon, and the jobs that most recently came due.

        Jobs that have been due for longer needn't be read, because the rule for late jobs reports them.
        """
        yield _IndexRange(
            index, f"{where} AND due_at > %s AND due_at <= %s", [*params, self.at, self.end], "due_at"
        )
        yield _IndexRange(index, f"{where} AND due_at <= %s", [*params, self.at], "due_at DESC")


def find_oldest_released_jobs(
    heads: Mapping[str, tuple[float, list[int]]], limited_queues: Iterable[str], at: datetime, *, using: str
) -> list[ReleasedJob]:
    """Return the jobs that workers have kept returning to the queue for longest, the oldest first.

    Per queue and job name, the result has the oldest unroutable job and the oldest job that was returned for
    another cause. ``heads`` is the result of ``backlog.read_queue_due_ages``.
    """
    timestamps = (
        clock.add_seconds(at, -UNROUTABLE_IN_LANE_SECONDS),
        at,
        clock.add_seconds(at, LOOKAHEAD_SECONDS),
    )
    times = _DueTimeBounds(
        *(InstantField().get_db_prep_value(each, connections[using]) for each in timestamps)
    )
    running = _IndexRange("backwave_lease", f"state = {RUNNING}", [], "lease_expires_at", MAX_ROWS_PER_RANGE)
    in_lanes = (
        each for queue in sorted(limited_queues) for each in _lane_job_index_ranges(queue, times, using)
    )
    ranges = list(islice(chain([running], _ready_job_index_ranges(heads, times), in_lanes), MAX_RANGES))
    rows_per_range = min(MAX_ROWS_PER_RANGE, MAX_ROWS // len(ranges))
    found = [
        ReleasedJob(
            queue,
            name,
            max(0.0, backdated.seconds_waited(due or since, enqueued_at, at)),
            job_id,
            since is not None,
        )
        for batch in batched(ranges, MAX_RANGES_PER_STATEMENT)
        for queue, name, due, since, enqueued_at, job_id in _query_released_jobs(
            batch, rows_per_range, times, using
        )
    ]
    oldest = dict[tuple[str, str, bool], ReleasedJob]()
    for each in sorted(found, key=lambda each: (-each.age, each.queue, each.name)):
        oldest.setdefault((each.queue, each.name, each.is_unroutable), each)
    return list(oldest.values())


def _ready_job_index_ranges(
    heads: Mapping[str, tuple[float, list[int]]], times: _DueTimeBounds
) -> Iterator[_IndexRange]:
    where = f"state = {READY} AND queue = %s AND priority = %s"
    for queue, (age, priorities) in heads.items():
        for priority in priorities if age >= -LOOKAHEAD_SECONDS else ():
            yield from times.index_ranges_around_now("backwave_claim", where, queue, priority)


def _lane_job_index_ranges(queue: str, times: _DueTimeBounds, using: str) -> Iterator[_IndexRange]:
    """Yield index ranges that page through the jobs of a queue that wait under a limit.

    If a lane continues past the end of a page, only its jobs that are due around now are read.
    """
    index, of_queue, after = "backwave_waiting", f"state = {WAITING} AND queue = %s", ""
    jobs = waiting_jobs(using).filter(queue=queue)
    in_order = jobs.order_by("lane", "-priority")
    for _ in range(MAX_PAGES):
        yield _IndexRange(
            index, f"{of_queue} AND lane > %s", [queue, after], "lane, priority DESC, due_at", PAGE_SIZE
        )
        last = (
            in_order.filter(lane__gt=after).values_list("lane", "priority")[PAGE_SIZE - 1 : PAGE_SIZE].first()
        )
        if last is None:
            return
        after, priority = last
        yield from times.index_ranges_around_now(
            index, f"{of_queue} AND lane = %s AND priority = %s", queue, after, priority
        )


def _query_released_jobs(
    ranges: Sequence[_IndexRange], rows_per_range: int, times: _DueTimeBounds, using: str
) -> Iterable[Any]:
    """Return the oldest returned jobs in these index ranges, per queue and job name.

    All ranges are read in one statement, so that a job which moves from one range to another is not missed.
    """
    connection = connections[using]
    table = connection.ops.quote_name(Job._meta.db_table)
    # Without a hint, MariaDB picks another index, or scans all later jobs to reach the start of a range.
    hint = "FORCE INDEX ({})" if connection.vendor == "mysql" else ""
    rows = " UNION ALL ".join(
        f"""SELECT * FROM (
            SELECT id, queue, name, state, lane, due_at, started_at, first_due_at, unroutable_since,
                   enqueued_at
              FROM {table} {hint.format(each.index_name)}
             WHERE {each.where} ORDER BY {each.order} LIMIT {each.most or rows_per_range:d}) part
            WHERE first_due_at IS NOT NULL OR unroutable_since IS NOT NULL"""
        for each in ranges
    )
    # Fall back to ``unroutable_since``, because a stored job may have it without ``first_due_at``.
    since = ", ".join(
        safe_timestamp_sql(each, connection.vendor) for each in ("first_due_at", "unroutable_since")
    )
    greatest = "MAX" if connection.vendor == "sqlite" else "GREATEST"
    # Exclude running jobs whose handler has started. They are no longer being returned, but they keep
    # ``first_due_at`` and ``unroutable_since`` until the attempt ends.
    ids = f"""SELECT id FROM (
        SELECT id, ROW_NUMBER() OVER (
               PARTITION BY queue, name, unroutable_since IS NULL
               ORDER BY {greatest}(COALESCE({since}), enqueued_at), id) AS place
          FROM ({rows}) jobs
         WHERE COALESCE({since}) IS NOT NULL
           AND due_at <= %s AND (lane IS NULL OR due_at > %s)
           AND (state <> {RUNNING} OR started_at IS NULL)) ranked WHERE place = 1"""
    params = [*chain.from_iterable(each.params for each in ranges), times.end, times.lately]
    jobs = Job.objects.using(using).filter(pk__in=RawSQL(ids, params))  # noqa: S611
    columns = ("queue", "name", "first_due_at", "unroutable_since", "enqueued_at")
    return jobs.values_list(*columns, "pk")
