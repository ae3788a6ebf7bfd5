"""Renders the cells of the job list: each job's arguments, its last error, and what it waits for.

The data for all rows of a page is loaded together, so the number of queries doesn't grow with the rows.
"""

import html
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django.db.models import QuerySet
from django.utils.html import format_html, format_html_join, strip_tags
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.client import discovery
from django_backwave.client.arguments.display import format_value, join_celery_reprs
from django_backwave.client.arguments.type_tags import TYPED, unescape_payload
from django_backwave.client.stored_secrets import mask_plain_secrets, may_take_secret
from django_backwave.core import celery
from django_backwave.core.limiting.limits import limit_of
from django_backwave.core.states import (
    CANCELLED,
    GIVEN_UP,
    PENDING,
    READY,
    REQUEUEABLE,
    WAITING,
    AttemptOutcome,
    JobState,
    ReadyPhase,
)
from django_backwave.core.steps import StepKind, mask_step_suffix
from django_backwave.core.text.jsontext import decode_json
from django_backwave.features.steps import reads as steps
from django_backwave.models import Job
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.reads import discarded, text_excerpts
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.monitoring.reads.waits import latches
from django_backwave.store.operate.pause import Pauses, read_pauses
from django_backwave.store.reads.failures import last_errors, last_outcomes
from django_backwave.why_messages import lane_without_tenant

#: The maximum length of one argument value in the list.
MAX_VALUE_LENGTH = 40

#: The maximum length of a line of arguments, or of an error message.
MAX_LINE_LENGTH = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class RowDetails:
    """The data that a list row shows besides the job's own columns. A string is empty if it doesn't apply."""

    arguments: str
    error: str
    message: str
    waits_for: list[Any]
    is_discarded: bool
    phase: ReadyPhase | None
    # Why the job suspended itself: "sleeping", "awaiting event" or "snoozed". Shown in place of "scheduled".
    pause: str


def load_row_details(
    jobs: Sequence[Job], *, may_read: Callable[[Job], bool], visible: QuerySet[Job], site: str
) -> dict[UUID, RowDetails]:
    """Load each job's arguments, last error and reason for waiting, for its row in a list.

    Arguments, error messages and the tenant of a lane are shown only if ``may_read`` returns true. A parent's
    name is shown only if that parent is in ``visible``, the jobs that the user may see.
    """
    using = visible.db
    discarded_ids = discarded.discarded_ids([job.pk for job in jobs if job.state == CANCELLED], using=using)
    failed = [
        job
        for job in jobs
        if job.state in GIVEN_UP or job.pk in discarded_ids or (job.state in PENDING and job.failures)
    ]
    errors = last_errors(failed, using=using)
    readable = [job for job in jobs if may_read(job)]
    payloads = text_excerpts.payload_excerpts(readable, using=using)
    messages = text_excerpts.message_excerpts([job for job in failed if job in readable], using=using)
    parents = _describe_blocking_parents(
        [job.pk for job in jobs if job.state == WAITING and job.lane is None], visible, site
    )
    may_wait = any(job.state in PENDING for job in jobs)
    paused = read_pauses(names_of=discovery.name_and_aliases, using=using) if may_wait else None
    begun = [job for job in jobs if job.state == READY and job.attempt]
    in_steps = steps.current_waits([job.pk for job in begun], using=using)
    phases = phases_of(jobs, using=using)
    ends = last_outcomes([job for job in begun if phases.get(job.pk) is ReadyPhase.SCHEDULED], using=using)
    return {
        job.pk: RowDetails(
            arguments=format_arguments(
                job.name, payloads.get(job.pk, ""), is_celery=job.schema == celery.SCHEMA
            ),
            error=errors.get(job.pk, ""),
            message=_to_single_line(messages.get(job.pk, "")),
            waits_for=[
                *_describe_parent_or_lane_wait(job, parents, site, secrets=job in readable),
                *_describe_step_wait(in_steps.get(job.pk), secrets=job in readable),
                *_describe_pauses(job, paused),
            ],
            is_discarded=job.pk in discarded_ids,
            phase=phases.get(job.pk),
            pause=_sleep_or_snooze_label(ends[job.pk], in_steps.get(job.pk)) if job.pk in ends else "",
        )
        for job in jobs
    }


def id_cell(job: Job) -> SafeString:
    """Render the job's short id, with its failure count below.

    A job without failures shows its generation number there, if an earlier job had the same key.
    """
    below = display.format_failures_short(job)
    if not below and job.generation not in (None, 1):
        below = _("generation %(number)s") % {"number": job.generation}
    return display.render_two_lines(display.short_id(job.pk), below) if below else display.short_id(job.pk)


def name_cell(job: Job, details: RowDetails) -> SafeString:
    """Render the job as a function call, with its module and queue below."""
    module, _dot, function = job.name.rpartition(".")
    call = details.arguments and format_html('<code class="bw-arguments">({})</code>', details.arguments)
    below = ", ".join(filter(None, [module, _("queue %(queue)s") % {"queue": job.queue}]))
    return format_html(
        "{}{}", _line_with_tooltip([function, call], between=""), _line_with_tooltip([below], "bw-below")
    )


def state_cell(job: Job, details: RowDetails, *, error_url: str = "") -> SafeString:
    """Render the job's state, with what it waits for and its last error below."""
    if details.is_discarded or details.pause:
        state = display.badge(details.pause or _("discarded"), "quiet")
    else:
        state = display.state_badge(job, details.phase, bar=True)
    message = details.message and format_html(': <span class="bw-said" dir="auto">{}</span>', details.message)
    error = (
        format_html("{}{}", link_or_text(error_url, details.error), message)
        if details.error
        else details.message
    )
    below = _line_with_tooltip([*details.waits_for, error], "bw-below bw-detail")
    return format_html("{}{}", state, below)


def _line_with_tooltip(parts: Sequence[Any], kind: str = "", *, between: str = "; ") -> SafeString:
    """Join HTML fragments into one line that CSS may clip, with the full text as its tooltip."""
    line = format_html_join(between, "{}", ((part,) for part in parts if part))
    whole = html.unescape(strip_tags(line))
    return format_html('<span class="bw-line {}" title="{}">{}</span>', kind, whole, line) if line else line


def format_arguments(job_name: str, payload: str, *, is_celery: bool = False) -> str:
    """Format a JSON payload, which may be truncated, as call arguments such as ``7, to="a@b.example"``."""
    try:
        # A Celery payload has the reprs of the arguments first, and then the message. Parse only the reprs,
        # because the excerpt may end in the middle of the message.
        if is_celery:
            reprs = decode_json(payload.partition(',"message":')[0] + "}}")["kwargs"]
            return _to_single_line(join_celery_reprs(reprs["args"], reprs["kwargs"]))
        call = unescape_payload(mask_plain_secrets(job_name, decode_json(payload)))
        named = (f"{name}={_format_truncated_argument(value)}" for name, value in call["kwargs"].items())
        return _to_single_line(", ".join([*map(_format_truncated_argument, call["args"]), *named]))
    except AttributeError, KeyError, RecursionError, TypeError, ValueError:
        text = payload.removeprefix('{"args":[').removeprefix('],"kwargs":{')
        if text and may_take_secret(job_name):  # in a truncated payload, any string may be the secret
            return _to_single_line(text.partition('"')[0] + "…")
        return _to_single_line(text.removeprefix(f'],"kwargs":["{TYPED}",{{'))


def _format_truncated_argument(value: Any) -> str:
    text = format_value(value)
    # Truncate in the middle, because paths and URLs usually differ at the end.
    return (
        text
        if len(text) <= MAX_VALUE_LENGTH
        else f"{text[: MAX_VALUE_LENGTH // 2]}…{text[1 - MAX_VALUE_LENGTH // 2 :]}"
    )


def _to_single_line(text: str) -> str:
    """Collapse a string to one short line, and escape its unprintable characters."""
    line = display.truncate(" ".join(text.split()), MAX_LINE_LENGTH)
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in line)


def _describe_parent_or_lane_wait(
    job: Job, parents: dict[UUID, SafeString], site: str, *, secrets: bool
) -> Iterator[SafeString]:
    if job.pk in parents:
        yield parents[job.pk]
    elif job.state == WAITING and job.lane:
        shown = job.lane if secrets else lane_without_tenant(job.lane)
        lane_filter = job.lane if shown == job.lane else limit_of(job.lane)
        url = admin_url("job_changelist", site=site, query={"waits": "limited", "lane": lane_filter})
        yield format_html(_("in the lane {lane}"), lane=link_or_text(url, shown.removesuffix("/")))


def _sleep_or_snooze_label(outcome: str, wait: steps.Wait | None) -> str:
    if wait is not None:
        return _("sleeping") if wait.kind == StepKind.SLEEP else _("awaiting event")
    return _("snoozed") if outcome == AttemptOutcome.SNOOZED else ""


def _describe_step_wait(wait: steps.Wait | None, *, secrets: bool) -> Iterator[str]:
    if wait is not None:
        text = (
            _("sleeps in the step %(step)s")
            if wait.kind == StepKind.SLEEP
            else _("waits in the step %(step)s")
        )
        yield text % {"step": wait.name if secrets else mask_step_suffix(wait.name)}


def _describe_pauses(job: Job, paused: Pauses | None) -> Iterator[str]:
    if paused is not None and job.state in PENDING:
        if job.queue in paused.queues:
            yield _("its queue is paused")
        if job.name in paused.names:
            yield _("its name is paused")


def _describe_blocking_parents(child_ids: list[UUID], visible: Any, site: str) -> dict[UUID, SafeString]:
    """Return, for each child, a line that names one of the parents that it waits for."""
    holders = latches.blocking_parents(child_ids, using=visible.db)
    shown = visible.filter(pk__in=[each.parent_id for each in holders.values()])
    known = {pk: (name, state) for pk, name, state in shown.values_list("pk", "name", "state")}
    lines = {}
    for child, (parent, has_others) in holders.items():
        name, state = known.get(parent, ("", None))
        url = admin_url("job_change", parent, site=site) if name else ""
        job = link_or_text(url, format_html("{} {}", name.rpartition(".")[2], display.short_id(parent)))
        if state in REQUEUEABLE:
            job = format_html("{} ({})", job, STATE_LABELS[JobState(state or CANCELLED)])
        lines[child] = format_html(_("after {job} and others") if has_others else _("after {job}"), job=job)
    return lines
