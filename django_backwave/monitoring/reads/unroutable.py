"""Finds the jobs that workers keep handing back, at a cost that does not grow with the number of jobs.

No index has ``first_due_at``. But a hand-back makes a job due within ``MAX_UNROUTABLE_DELAY`` seconds, so it
is enough to read a few short ranges of the indexes of ready, limited and running jobs.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import batched, chain, islice
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models.expressions import RawSQL

from django_backwave.base.durations import seconds_between
from django_backwave.core.policy import MAX_UNROUTABLE_DELAY
from django_backwave.core.states import READY, RUNNING, WAITING
from django_backwave.models import Job
from django_backwave.models.fields import InstantField, safe_timestamp_sql
from django_backwave.monitoring.reads.wait_verdicts import UNROUTABLE_IN_LANE_SECONDS
from django_backwave.store.common.pending_jobs import waiting_jobs
from django_backwave.store.database import clock

#: A handed-back job is due within this many seconds, even if it is handed back during the read.
LOOKAHEAD_SECONDS = MAX_UNROUTABLE_DELAY + 5.0

#: The number of rows that all index ranges share, and the maximum for one range.
MAX_ROWS = 20_000
MAX_ROWS_PER_RANGE = 5_000

#: The maximum number of ranges in total, and per statement. SQLite joins at most 500 with UNION.
MAX_RANGES = 1_000
MAX_RANGES_PER_STATEMENT = 200

#: The number of pages that are read of a queue's limited jobs, and the rows per page.
MAX_PAGES = 5
PAGE_SIZE = 500


class HandedBackJob(NamedTuple):
    """The longest handed-back job of a queue and name. ``age`` is the seconds since it was first due."""

    queue: str
    name: str
    age: float
    job_id: UUID
    is_unroutable: bool


class _IndexRange(NamedTuple):
    """Adjacent rows of an index, as SQL. Without ``most``, the range gets its share of ``MAX_ROWS``."""

    index_name: str
    where: str
    params: Sequence[Any]
    order: str
    most: int | None = None


class _TimeWindow(NamedTuple):
    """Three timestamps in the database's format: shortly before now, now, and the end of the lookahead."""

    lately: Any
    at: Any
    end: Any

    def ranges(self, index: str, where: str, *params: Any) -> Iterator[_IndexRange]:
        """Yield ranges of the jobs that come due next and that came due last. Older jobs count as late."""
        yield _IndexRange(
            index, f"{where} AND due_at > %s AND due_at <= %s", [*params, self.at, self.end], "due_at"
        )
        yield _IndexRange(index, f"{where} AND due_at <= %s", [*params, self.at], "due_at DESC")


def find_oldest_handed_back(
    heads: Mapping[str, tuple[float, list[int]]], limited_queues: Iterable[str], at: datetime, *, using: str
) -> list[HandedBackJob]:
    """Return the oldest handed-back job and the oldest unroutable job per queue and name, oldest first.

    ``heads`` is the result of ``backlog.read_queue_heads``.
    """
    timestamps = (
        clock.add_seconds(at, -UNROUTABLE_IN_LANE_SECONDS),
        at,
        clock.add_seconds(at, LOOKAHEAD_SECONDS),
    )
    window = _TimeWindow(*(InstantField().get_db_prep_value(each, connections[using]) for each in timestamps))
    running = _IndexRange("backwave_lease", f"state = {RUNNING}", [], "lease_expires_at", MAX_ROWS_PER_RANGE)
    in_lanes = (each for queue in sorted(limited_queues) for each in _lane_ranges(queue, window, using))
    ranges = list(islice(chain([running], _ready_ranges(heads, window), in_lanes), MAX_RANGES))
    share = min(MAX_ROWS_PER_RANGE, MAX_ROWS // len(ranges))
    found = [
        HandedBackJob(queue, name, max(0.0, seconds_between(due or since, at)), job_id, since is not None)
        for batch in batched(ranges, MAX_RANGES_PER_STATEMENT)
        for queue, name, due, since, job_id in _read_ranges(batch, share, window, using)
    ]
    oldest = dict[tuple[str, str, bool], HandedBackJob]()
    for each in sorted(found, key=lambda each: (-each.age, each.queue, each.name)):
        oldest.setdefault((each.queue, each.name, each.is_unroutable), each)
    return list(oldest.values())


def _ready_ranges(heads: Mapping[str, tuple[float, list[int]]], window: _TimeWindow) -> Iterator[_IndexRange]:
    where = f"state = {READY} AND queue = %s AND priority = %s"
    for queue, (age, priorities) in heads.items():
        for priority in priorities if age >= -LOOKAHEAD_SECONDS else ():
            yield from window.ranges("backwave_claim", where, queue, priority)


def _lane_ranges(queue: str, window: _TimeWindow, using: str) -> Iterator[_IndexRange]:
    """Yield pages of a queue's limited jobs. For a lane that exceeds its page, add only the time window."""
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
        yield from window.ranges(index, f"{of_queue} AND lane = %s AND priority = %s", queue, after, priority)


def _read_ranges(ranges: Sequence[_IndexRange], share: int, window: _TimeWindow, using: str) -> Iterable[Any]:
    """Read the ranges in one statement, so that a job which moves from one to another is not missed."""
    connection = connections[using]
    table = connection.ops.quote_name(Job._meta.db_table)
    # Without a hint, MariaDB picks another index, or scans all later jobs to reach the start of a range.
    hint = "FORCE INDEX ({})" if connection.vendor == "mysql" else ""
    rows = " UNION ALL ".join(
        f"""SELECT * FROM (
            SELECT id, queue, name, state, lane, due_at, started_at, first_due_at, unroutable_since
              FROM {table} {hint.format(each.index_name)}
             WHERE {each.where} ORDER BY {each.order} LIMIT {each.most or share:d}) part
            WHERE first_due_at IS NOT NULL OR unroutable_since IS NOT NULL"""
        for each in ranges
    )
    # Workers of 0.3 write only ``unroutable_since``.
    since = ", ".join(
        safe_timestamp_sql(each, connection.vendor) for each in ("first_due_at", "unroutable_since")
    )
    # A running job keeps both columns until its attempt ends, even if its handler has started.
    ids = f"""SELECT id FROM (
        SELECT id, ROW_NUMBER() OVER (
               PARTITION BY queue, name, unroutable_since IS NULL ORDER BY COALESCE({since}), id) AS place
          FROM ({rows}) jobs
         WHERE COALESCE({since}) IS NOT NULL
           AND due_at <= %s AND (lane IS NULL OR due_at > %s)
           AND (state <> {RUNNING} OR started_at IS NULL)) ranked WHERE place = 1"""
    params = [*chain.from_iterable(each.params for each in ranges), window.end, window.lately]
    jobs = Job.objects.using(using).filter(pk__in=RawSQL(ids, params))  # noqa: S611
    columns = ("queue", "name", "first_due_at", "unroutable_since")
    return jobs.values_list(*columns, "pk")
