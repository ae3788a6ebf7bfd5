"""Finds the queues with ready jobs in one statement."""

from collections.abc import Sequence
from datetime import datetime
from functools import cache

from django_backwave.core.states import READY, WAITING
from django_backwave.models import Job
from django_backwave.models.fields import safe_timestamp_sql
from django_backwave.store.common.claim_types import ScanResult
from django_backwave.store.database import clock
from django_backwave.store.postgres import arrays, plan_cache


def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None) -> ScanResult:
    """Return the seconds until the earliest job of each queue is due, and whether any job is WAITING."""
    sql = _scan_sql(f'"{Job._meta.db_table}"', clock.current_time_sql(now), every=queues is None)
    due = dict(
        plan_cache.fetch("scan", sql, {"queues": arrays.strings(queues or ()), "now": now}, using=using)
    )
    any_waits = due.pop(None, None) is not None
    return ScanResult(due, may_have_lanes=any_waits)


@cache
def _scan_sql(table: str, now_sql: str, *, every: bool) -> str:
    if every:
        level = f"""
            (SELECT j.queue, j.priority FROM {table} j WHERE j.state = {READY}
              ORDER BY j.queue, j.priority LIMIT 1)
            UNION ALL
            SELECT next.queue, next.priority FROM level CROSS JOIN LATERAL (
                SELECT j.queue, j.priority FROM {table} j
                 WHERE j.state = {READY} AND (j.queue, j.priority) > (level.queue, level.priority)
                 ORDER BY j.queue, j.priority LIMIT 1) next"""
    else:
        level = f"""
            SELECT given.queue, first.priority
              FROM unnest(%(queues)s::varchar[]) AS given(queue) CROSS JOIN LATERAL (
                SELECT j.priority FROM {table} j WHERE j.state = {READY} AND j.queue = given.queue
                 ORDER BY j.priority LIMIT 1) first
            UNION ALL
            SELECT level.queue, next.priority FROM level CROSS JOIN LATERAL (
                SELECT j.priority FROM {table} j
                 WHERE j.state = {READY} AND j.queue = level.queue AND j.priority > level.priority
                 ORDER BY j.priority LIMIT 1) next"""
    # ``safe_timestamp_sql`` is needed because PostgreSQL before 17 refuses to subtract an infinite timestamp.
    # The last SELECT adds a row with a NULL queue if any job is WAITING. It reads the index backwards, to
    # avoid the entries of already started jobs, as ``list_lanes()`` does.
    return f"""
        WITH RECURSIVE level(queue, priority) AS ({level})
        SELECT level.queue, extract(epoch FROM {safe_timestamp_sql("min(first.due_at)")} - {now_sql})::float8
          FROM level CROSS JOIN LATERAL (
            SELECT j.due_at FROM {table} j
             WHERE j.state = {READY} AND j.queue = level.queue AND j.priority = level.priority
             ORDER BY j.due_at LIMIT 1) first
         GROUP BY level.queue
        UNION ALL (SELECT NULL, 0 FROM {table} j WHERE j.state = {WAITING} ORDER BY j.queue DESC LIMIT 1)
    """
