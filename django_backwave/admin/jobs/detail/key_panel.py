"""The panel on a job's page that shows its unique key, and the key's generations.

A generation is one of the successive jobs that have had the same key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.admin.jobs.detail.page import LabelledValues
from django_backwave.base.durations import NO_VALUE, seconds_between
from django_backwave.core.states import TERMINAL, ReadyPhase
from django_backwave.models import Job, Key
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.store.reads import generations

#: The maximum number of jobs with the same key that the panel lists, starting with the newest.
MAX_GENERATIONS = 20

_TERMINAL_STATES = [state.value for state in TERMINAL]


@dataclass(frozen=True, slots=True, kw_only=True)
class GenerationRow:
    """The table row for one of a key's jobs. ``here`` is true for the job whose page is being shown."""

    here: bool
    cells: tuple[Any, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyPanel:
    """The panel about a job's unique key, ready for the template.

    If the key has more jobs than ``rows`` lists, ``all_url`` links to the full list.
    """

    facts: LabelledValues
    rows: list[GenerationRow]
    all_url: str
    busy: str
    has_newer: bool
    runs_after_newer: bool
    may_run_again: bool


def build_key_panel(
    job: Job, *, now: datetime, secrets: bool, may_run: bool, site: str, using: str
) -> KeyPanel | None:
    """Build the panel for a job's key, or return None if it has no key. ``site`` names the admin site.

    ``secrets`` says whether the user may see arguments, and so the key's text, which is made from them.
    """
    if job.key is None:
        return None
    row = generations.key_row(job.queue, job.key, using=using)
    listed = generations.list_generations(job.queue, job.key, limit=MAX_GENERATIONS + 1, using=using)
    unfinished = generations.newest_unfinished(job.queue, job.key, using=using)
    phases = phases_of([*listed, unfinished] if unfinished else listed, using=using, now=now)
    newer = row.job_id if row and row.job_id != job.pk else None
    list_url = generations_url(job.queue, job.key, site) if secrets else ""
    key = format_html("<code>{}</code>", job.key) if secrets else display.hidden_placeholder(VIEW_PAYLOAD)
    is_only_job = job.generation == 1 and newer is None and len(listed) <= 1
    facts: LabelledValues = [(_("Key"), link_or_text(list_url, key))]
    if not is_only_job:
        facts.append((_("Generation"), job.generation))
    facts += [
        (_("Leads to"), _render_current_generation(job, row, unfinished, listed, phases, site)),
        (_("Remembered"), _("no longer") if row is None else render_key_expiry(row, now)),
    ]
    if row is not None:
        facts.append((_("Last used"), display.timestamp_with_relative_time(row.used_at, now)))
    return KeyPanel(
        facts=facts,
        rows=[]
        if is_only_job
        else [
            _generation_row(each, phases.get(each.pk), job, now, site) for each in listed[:MAX_GENERATIONS]
        ],
        all_url=list_url if len(listed) > MAX_GENERATIONS else "",
        busy=_unfinished_generation_message(job, unfinished),
        has_newer=newer is not None,
        runs_after_newer=newer is not None
        and job.state not in _TERMINAL_STATES
        and _has_job_ended(newer, listed),
        may_run_again=may_run and unfinished is None and job.state in _TERMINAL_STATES,
    )


def _render_current_generation(
    job: Job,
    row: Key | None,
    unfinished: Job | None,
    listed: Sequence[Job],
    phases: dict[UUID, ReadyPhase],
    site: str,
) -> Any:
    """Render a link to the job that an enqueue with this key would find.

    That is the key's newest unfinished job or, if all have ended, its newest job.
    """
    if unfinished is None and row is not None and row.job_id not in {each.pk for each in listed}:
        return render_pruned_generation(row)
    current = unfinished or next(iter(listed), None)
    if current is None or current.pk == job.pk:
        return _("this job")
    return format_html(
        "{} {}", _generation_link(current, site), display.state_badge(current, phases.get(current.pk))
    )


def render_pruned_generation(key: Key) -> SafeString:
    """Render the generation number and final state of a key's newest job, after that job was pruned."""
    text = _("generation %(number)s, pruned") % {"number": key.generation}
    return format_html("{} {}", text, display.stored_state_badge(key.settled_as))


def render_key_expiry(key: Key, now: datetime) -> Any:
    """Render how long a unique key is stored: forever, until a given time, or while it still has jobs."""
    if key.forget_at is None:
        return _("forever")
    if seconds_between(now, key.forget_at) <= 0:
        return _("as long as one of its jobs exists")
    return display.timestamp_with_relative_time(key.forget_at, now)


def _has_job_ended(job_id: UUID, listed: Sequence[Job]) -> bool:
    """Whether the job with this id has ended. A job missing from ``listed`` was pruned, so it has ended."""
    return all(each.state in _TERMINAL_STATES for each in listed if each.pk == job_id)


def _unfinished_generation_message(job: Job, unfinished: Job | None) -> str:
    if unfinished is None or unfinished.pk == job.pk or job.state not in _TERMINAL_STATES:
        return ""
    text = _("Generation %(number)s of its key is unfinished: until it ends, this job cannot run again.")
    return text % {"number": unfinished.generation}


def _generation_row(
    row_job: Job, phase: ReadyPhase | None, page_job: Job, now: datetime, site: str
) -> GenerationRow:
    here = row_job.pk == page_job.pk
    return GenerationRow(
        here=here,
        cells=(
            row_job.generation if here else _generation_link(row_job, site),
            display.state_badge(row_job, phase),
            display.relative_time_and_timestamp(row_job.enqueued_at, now),
            NO_VALUE
            if row_job.finished_at is None
            else display.relative_time_and_timestamp(row_job.finished_at, now),
            row_job.start_number,
            display.format_failures(row_job),
        ),
    )


def _generation_link(job: Job, site: str) -> SafeString:
    text = _("generation %(number)s") % {"number": job.generation}
    return link_or_text(admin_url("job_change", job.pk, site=site), text)


def generations_url(queue: str, key: str, site: str) -> str:
    """Return the URL of the job list, filtered to the jobs that have this key in this queue."""
    return admin_url("job_changelist", site=site, query={"queue": queue, "key": key})


def prepared_enqueue_rows(job: Job, *, now: datetime, using: str) -> LabelledValues:
    """Return table rows about the ``PreparedEnqueue`` that has this job's id, or none if there was none."""
    operation = generations.operation_of(job.pk, using=using)
    if operation is None:
        return []
    never = _("no job: it was resolved as not applied")
    return [
        (_("Result"), never if operation.job_id is None else _("this job")),
        (_("Recorded"), display.timestamp_with_relative_time(operation.recorded_at, now)),
        (_("Deadline"), display.timestamp_with_relative_time(operation.deadline, now)),
    ]
