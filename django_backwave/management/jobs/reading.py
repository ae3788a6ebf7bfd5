"""The action ``list``.

Its output ends up in terminals, logs and tickets. So it reads no column that can hold a secret or personal
data: no arguments, outputs, keys, tags, headers or error messages.
"""

from datetime import datetime
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Q

from django_backwave.base.timestamps import to_utc
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import JobState
from django_backwave.management.formatting import format_table, format_time
from django_backwave.management.jobs.report import Report
from django_backwave.models import Job
from django_backwave.monitoring.reads.ready_phases import detailed_phase_expression
from django_backwave.operations import conditions
from django_backwave.store.common import job_tenants
from django_backwave.store.database import clock
from django_backwave.store.latches.queries import BATCH_SIZE
from django_backwave.store.reads.failures import last_error_class_subquery
from django_backwave.why_messages import quote_if_unprintable

_TIMES = ("enqueued_at", "due_at", "started_at", "finished_at", "expires_at")
_COLUMNS = ("id", "name", "queue", "state", "priority", "failures", "max_attempts", "worker", *_TIMES)
_TABLE_COLUMNS = ("id", "name", "queue", "state", "failures", "error", "enqueued_at", "due_at", "phase")


def list_matching(filters: dict[str, Any], phases: Q, *, limit: int, using: str) -> Report:
    """List the newest jobs that match the filters, and the condition for the phases."""
    where = conditions.build_job_filter(**filters) if filters else job_tenants.belongs_to_current()
    jobs = read_jobs(where & phases, limit + 1, using)
    text, more = _format_jobs(jobs[:limit]), len(jobs) > limit
    if more:
        text += "\nMore jobs match. Add a filter, or raise --limit."
    return Report(text, {"jobs": jobs[:limit], "more": more})


def list_named(job_ids: list[UUID], ids_by_database: dict[str, list[UUID]]) -> Report:
    """List the jobs with these ids, and name those that don't exist."""
    jobs = [
        job
        for using, ids in ids_by_database.items()
        for batch in batched(ids, BATCH_SIZE)
        for job in read_jobs(Q(pk__in=batch), len(batch), using)
    ]
    missing = sorted(set(job_ids).difference(job["id"] for job in jobs))
    lines = [_format_jobs(jobs), *(f"{job_id}: not found" for job_id in missing)]
    return Report("\n".join(lines), {"jobs": jobs, "more": False, "not_found": missing}, not missing)


def read_jobs(where: Q, limit: int, using: str) -> list[dict[str, Any]]:
    """Return the columns of the newest matching jobs that ``list`` and ``show`` print."""
    jobs = Job.objects.using(using).only(*_COLUMNS).readable().filter(where).order_by("-pk")
    phase = detailed_phase_expression(clock.read(using))
    rows = jobs.values(*_COLUMNS, phase=phase, error=last_error_class_subquery())[:limit]
    return [
        row
        | {name: row[name] and to_utc(row[name]) for name in _TIMES}
        | {
            "state": JobState(row["state"]).name.lower(),
            "worker": row["worker"] or None,
            "error": short_class_name(row["error"]) if row["error"] else None,
            "database": using,
        }
        for row in rows
    ]


def _format_jobs(jobs: list[dict[str, Any]]) -> str:
    rows = [[format_cell(job[column]) for column in _TABLE_COLUMNS] for job in jobs]
    return format_table([column.replace("_", " ") for column in _TABLE_COLUMNS], rows, "No job matches.")


def format_cell(value: object) -> str:
    """Format a column's value on one line, so that it can't control a terminal."""
    if isinstance(value, datetime):
        return format_time(value)
    return "-" if value is None else quote_if_unprintable(str(value))
