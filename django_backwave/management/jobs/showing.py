"""The action ``show``: one job, its attempts, and why it is in its state.

Like ``list``, it reads no column that can hold a secret or personal data, unless ``--payload`` asks for that.
"""

from dataclasses import asdict
from datetime import datetime
from textwrap import indent
from typing import Any
from uuid import UUID

from django.db.models import Q

from django_backwave.base.timestamps import to_utc
from django_backwave.client.arguments.display import format_payload
from django_backwave.client.stored_secrets import mask_plain_secrets
from django_backwave.core import celery
from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import JobState
from django_backwave.features.logs.reads import newest_logs
from django_backwave.management.formatting import format_reasons, format_table
from django_backwave.management.jobs.reading import format_cell, read_jobs
from django_backwave.management.jobs.report import Report
from django_backwave.models import Job
from django_backwave.models.readable import skipping_unreadable
from django_backwave.monitoring.why import why
from django_backwave.store.reads.failures import abandonment_messages
from django_backwave.store.reads.lookups import attempt_history
from django_backwave.why_messages import without_names_from_arguments

_ATTEMPT_COLUMNS = ("attempt", "outcome", "error", "started_at", "finished_at", "worker", "note")
_ATTEMPT_TEXTS = ("message", "traceback", "log")


def show(job_id: UUID, *, with_payload: bool, using: str | None) -> Report:
    """Show one job. ``with_payload`` adds its arguments and cause, and each attempt's error and log."""
    answer = why(job_id, using=using)
    reasons = list(map(without_names_from_arguments, answer.reasons))
    job = next(iter(read_jobs(Q(pk=answer.id), 1, answer.database)), None)
    data: dict[str, Any] = {"job": job, "reasons": [asdict(each) for each in reasons], "attempts": []}
    if job is None:
        return Report(format_reasons(reasons), data, is_complete=False)
    with skipping_unreadable():
        attempts = data["attempts"] = _read_attempts(answer.id, with_payload, answer.database)
        payload = _read_payload(answer.id, answer.database) if with_payload else {}
    sections = [
        "\n".join(f"{name:<13} {format_cell(value)}" for name, value in job.items()),
        _format_attempts(attempts),
        *(_format_text(name.capitalize(), text) for name, text in payload.items()),
        *(
            _format_text(f"{name.capitalize()} of attempt {attempt['attempt']}", attempt.get(name))
            for attempt in attempts
            for name in _ATTEMPT_TEXTS
        ),
        format_reasons(reasons),
    ]
    return Report("\n\n".join(filter(None, sections)), data | payload)


def _read_attempts(job_id: UUID, with_payload: bool, using: str) -> list[dict[str, Any]]:
    """Return the recorded attempts and the running one, the oldest first."""
    attempts: dict[int, dict[str, Any]] = {}
    # Read this first. If the attempt ends meanwhile, its record then replaces it.
    running = Job.objects.using(using).filter(pk=job_id, state=JobState.RUNNING)
    for job in running.only("attempt", "unstarted", "started_at", "worker"):
        attempts[job.attempt] = _describe_attempt(job.start_number, "running", job.started_at, job.worker)
    notes = abandonment_messages(job_id, using=using)
    for each in attempt_history(job_id, secrets=with_payload, using=using):
        attempt = _describe_attempt(each.shown_number, each.outcome, each.started_at, each.worker) | {
            "error": short_class_name(vars(each)["error_path"]) or None,
            "finished_at": to_utc(each.finished_at),
            "note": notes.get(each.number),
        }
        if with_payload:
            attempt |= {"message": each.message or None, "traceback": each.traceback or None}
        attempts[each.number] = attempt
    if with_payload:
        logs = {each.attempt: each.text for each in newest_logs(job_id, using=using)}
        for number, attempt in attempts.items():
            attempt |= {name: attempt.get(name) for name in _ATTEMPT_TEXTS} | {"log": logs.get(number)}
    return [attempts[number] for number in sorted(attempts)]


def _describe_attempt(number: int, outcome: str, started_at: datetime | None, worker: str) -> dict[str, Any]:
    started_at = started_at and to_utc(started_at)
    known = {"attempt": number, "outcome": outcome, "started_at": started_at, "worker": worker}
    return dict.fromkeys(_ATTEMPT_COLUMNS) | known


def _read_payload(job_id: UUID, using: str) -> dict[str, str | None]:
    job = Job.objects.using(using).filter(pk=job_id).only("name", "payload", "schema", "cause").first()
    if job is None:
        return {"arguments": None, "cause": None}
    # A damaged payload is not printed as it is stored, because its secrets can't be found.
    call = format_payload(
        job.name, mask_plain_secrets(job.name, job.payload), is_celery=job.schema == celery.SCHEMA
    )
    return {"arguments": call or "(They are damaged, and can't be shown.)", "cause": job.cause or None}


def _format_attempts(attempts: list[dict[str, Any]]) -> str:
    rows = [[format_cell(attempt[column]) for column in _ATTEMPT_COLUMNS] for attempt in attempts]
    headings = [column.replace("_", " ") for column in _ATTEMPT_COLUMNS]
    table = format_table(headings, rows, "No attempt is recorded.")
    if len(attempts) >= KEPT_ATTEMPTS:
        table += f"\nOnly the newest {KEPT_ATTEMPTS} attempts are kept."
    return table


def _format_text(heading: str, text: str | None) -> str:
    """Indent stored text below a heading, and escape each character that could control a terminal."""
    if not text:
        return ""
    escaped = "".join(each if each.isprintable() or each in "\n\t" else repr(each)[1:-1] for each in text)
    return f"{heading}:\n{indent(escaped.rstrip(), '    ')}"
