"""The actions ``list`` and ``show``.

Their output ends up in terminals, logs and tickets. So they read no column that can hold a secret or personal
data: no arguments, outputs, keys, tags, headers or error messages.
"""

from dataclasses import asdict
from datetime import datetime
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Q

from django_backwave.base.timestamps import to_utc
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import JobState
from django_backwave.management.formatting import format_reasons, format_table, format_time
from django_backwave.management.jobs.report import Report
from django_backwave.models import Job
from django_backwave.monitoring.reads.ready_phases import detailed_phase_expression
from django_backwave.monitoring.why import why
from django_backwave.operations import conditions
from django_backwave.store.common import job_tenants
from django_backwave.store.database import clock
from django_backwave.store.latches.queries import BATCH_SIZE
from django_backwave.store.reads.failures import last_error_class_subquery
from django_backwave.why_messages import quote_if_unprintable, without_names_from_arguments

_TIMES = ("enqueued_at", "due_at", "started_at", "finished_at", "expires_at")
_COLUMNS = ("id", "name", "queue", "state", "priority", "failures", "max_attempts", "worker", *_TIMES)
_TABLE_COLUMNS = ("id", "name", "queue", "state", "failures", "error", "enqueued_at", "due_at", "phase")


def list_matching(filters: dict[str, Any], phases: Q, *, limit: int, using: str) -> Report:
    """List the newest jobs that match the filters, and the condition for the phases."""
    where = conditions.build_job_filter(**filters) if filters else job_tenants.belongs_to_current()
    jobs = _read_jobs(where & phases, limit + 1, using)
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
        for job in _read_jobs(Q(pk__in=batch), len(batch), using)
    ]
    missing = sorted(set(job_ids).difference(job["id"] for job in jobs))
    lines = [_format_jobs(jobs), *(f"{job_id}: not found" for job_id in missing)]
    return Report("\n".join(lines), {"jobs": jobs, "more": False, "not_found": missing}, not missing)


def show(job_id: UUID, *, using: str | None) -> Report:
    """Show one job, and why it is in its state."""
    answer = why(job_id, using=using)
    reasons = list(map(without_names_from_arguments, answer.reasons))
    job = next(iter(_read_jobs(Q(pk=answer.id), 1, answer.database)), None)
    lines = [f"{name:<13} {_format_value(value)}" for name, value in (job or {}).items()]
    text = "\n\n".join(filter(None, ["\n".join(lines), format_reasons(reasons)]))
    return Report(text, {"job": job, "reasons": [asdict(each) for each in reasons]}, job is not None)


def _read_jobs(where: Q, limit: int, using: str) -> list[dict[str, Any]]:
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
    rows = [[_format_value(job[column]) for column in _TABLE_COLUMNS] for job in jobs]
    return format_table([column.replace("_", " ") for column in _TABLE_COLUMNS], rows, "No job matches.")


def _format_value(value: object) -> str:
    if isinstance(value, datetime):
        return format_time(value)
    return "-" if value is None else quote_if_unprintable(str(value))
