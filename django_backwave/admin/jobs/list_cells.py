"""What tells one job from another in a list: its arguments, its error, and what it waits for.

A page of rows costs a fixed number of queries.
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
from django_backwave.admin.common.links import address, linked
from django_backwave.client import discovery
from django_backwave.client.arguments.display import value_text
from django_backwave.client.arguments.type_tags import TYPED, read_call
from django_backwave.core import celery
from django_backwave.core.jsontext import decode_json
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
from django_backwave.core.steps import Kind, without_suffix
from django_backwave.features.steps import reads as steps
from django_backwave.models import Job
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.reads import discarded, excerpts, latches
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.store.operate.pause import Pauses, pauses
from django_backwave.store.reads.failures import last_errors, last_outcomes

#: The characters that are shown of one value, and of a whole line.
VALUE, LINE = 40, 120


@dataclass(frozen=True, slots=True, kw_only=True)
class Details:
    """What a row shows besides the job's own columns. Each text is empty if there is nothing to show."""

    arguments: str
    error: str
    message: str
    waits_for: list[Any]
    is_discarded: bool
    phase: ReadyPhase | None
    pause: str  # what a scheduled job shows instead, if its handler has asked to wait


def details(
    jobs: Sequence[Job], *, may_read: Callable[[Job], bool], visible: QuerySet[Job], site: str
) -> dict[UUID, Details]:
    """Return the details of jobs. ``may_read`` a job's secrets; only ``visible`` parents are named."""
    using = visible.db
    closed = discarded.among([job.pk for job in jobs if job.state == CANCELLED], using=using)
    failed = [
        job
        for job in jobs
        if job.state in GIVEN_UP or job.pk in closed or (job.state in PENDING and job.failures)
    ]
    errors = last_errors(failed, using=using)
    readable = [job for job in jobs if may_read(job)]
    payloads = excerpts.payloads(readable, using=using)
    messages = excerpts.messages([job for job in failed if job in readable], using=using)
    parents = _parents([job.pk for job in jobs if job.state == WAITING and job.lane is None], visible, site)
    may_wait = any(job.state in PENDING for job in jobs)
    paused = pauses(names_of=discovery.names_of, using=using) if may_wait else None
    begun = [job for job in jobs if job.state == READY and job.attempt]
    in_steps = steps.waits([job.pk for job in begun], using=using)
    phases = phases_of(jobs, using=using)
    ends = last_outcomes([job for job in begun if phases.get(job.pk) is ReadyPhase.SCHEDULED], using=using)
    return {
        job.pk: Details(
            arguments=arguments_line(payloads.get(job.pk, ""), is_celery=job.schema == celery.SCHEMA),
            error=errors.get(job.pk, ""),
            message=_line(messages.get(job.pk, "")),
            waits_for=[
                *_waits(job, parents, site),
                *_in_step(in_steps.get(job.pk), secrets=job in readable),
                *_paused(job, paused),
            ],
            is_discarded=job.pk in closed,
            phase=phases.get(job.pk),
            pause=_pause(ends[job.pk], in_steps.get(job.pk)) if job.pk in ends else "",
        )
        for job in jobs
    }


def id_cell(job: Job) -> SafeString:
    """Return the id's end, with the job's failures below; or else its generation, from the second on."""
    below = display.failed_count(job)
    if not below and job.generation not in (None, 1):
        below = _("generation %(number)s") % {"number": job.generation}
    return display.two_lines(display.short_id(job.pk), below) if below else display.short_id(job.pk)


def name_cell(job: Job, its: Details) -> SafeString:
    """Return the job as a call, with its module and queue below."""
    module, _dot, function = job.name.rpartition(".")
    call = its.arguments and format_html('<code class="bw-arguments">({})</code>', its.arguments)
    below = ", ".join(filter(None, [module, _("queue %(queue)s") % {"queue": job.queue}]))
    return format_html("{}{}", _cut_to_fit([function, call], between=""), _cut_to_fit([below], "bw-below"))


def state_cell(job: Job, its: Details, *, error_url: str = "") -> SafeString:
    """Return the job's state, with what it waits for and its last error below."""
    if its.is_discarded or its.pause:
        state = display.badge(its.pause or _("discarded"), "quiet")
    else:
        state = display.state_badge(job, its.phase, bar=True)
    message = its.message and format_html(': <span class="bw-said" dir="auto">{}</span>', its.message)
    error = format_html("{}{}", linked(error_url, its.error), message) if its.error else its.message
    below = _cut_to_fit([*its.waits_for, error], "bw-below bw-detail")
    return format_html("{}{}", state, below)


def _cut_to_fit(parts: Sequence[Any], kind: str = "", *, between: str = "; ") -> SafeString:
    """Return one line. Where its column is too narrow, the tooltip has all of it."""
    line = format_html_join(between, "{}", ((part,) for part in parts if part))
    whole = html.unescape(strip_tags(line))
    return format_html('<span class="bw-line {}" title="{}">{}</span>', kind, whole, line) if line else line


def arguments_line(payload: str, *, is_celery: bool = False) -> str:
    """Return arguments as a call has them, ``7, to="a@b.example"``, from their JSON or its beginning."""
    try:
        if is_celery:  # Celery's spelling comes before the message, which may be cut off
            spelled = decode_json(payload.partition(',"message":')[0] + "}}")["kwargs"]
            return _line(display.celery_arguments(spelled["args"], spelled["kwargs"]))
        call = read_call(decode_json(payload))
        named = (f"{name}={_value(value)}" for name, value in call["kwargs"].items())
        return _line(", ".join([*map(_value, call["args"]), *named]))
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        text = payload.removeprefix('{"args":[').removeprefix('],"kwargs":{')
        return _line(text.removeprefix(f'],"kwargs":["{TYPED}",{{'))


def _value(value: Any) -> str:
    text = value_text(value)
    # Cut in the middle: paths and addresses differ at their ends.
    return text if len(text) <= VALUE else f"{text[: VALUE // 2]}…{text[1 - VALUE // 2 :]}"


def _line(text: str) -> str:
    """Return a text as one short line, with escapes for what a page can't hold or would not show."""
    line = display.cut(" ".join(text.split()), LINE)
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in line)


def _waits(job: Job, parents: dict[UUID, SafeString], site: str) -> Iterator[SafeString]:
    if job.pk in parents:
        yield parents[job.pk]
    elif job.state == WAITING and job.lane:
        url = address("job_changelist", site=site, query={"waits": "limited", "lane": job.lane})
        yield format_html(_("in the lane {lane}"), lane=linked(url, job.lane.removesuffix("/")))


def _pause(outcome: str, wait: steps.Wait | None) -> str:
    if wait is not None:
        return _("sleeping") if wait.kind == Kind.SLEEP else _("awaiting event")
    return _("snoozed") if outcome == AttemptOutcome.SNOOZED else ""


def _in_step(wait: steps.Wait | None, *, secrets: bool) -> Iterator[str]:
    if wait is not None:
        text = (
            _("sleeps in the step %(step)s") if wait.kind == Kind.SLEEP else _("waits in the step %(step)s")
        )
        yield text % {"step": wait.name if secrets else without_suffix(wait.name)}


def _paused(job: Job, paused: Pauses | None) -> Iterator[str]:
    if paused is not None and job.state in PENDING:
        if job.queue in paused.queues:
            yield _("its queue is paused")
        if job.name in paused.names:
            yield _("its name is paused")


def _parents(child_ids: list[UUID], visible: Any, site: str) -> dict[UUID, SafeString]:
    """Return for each job the line that names one of the jobs that it waits for."""
    holders = latches.holders(child_ids, using=visible.db)
    shown = visible.filter(pk__in=[each.parent_id for each in holders.values()])
    known = {pk: (name, state) for pk, name, state in shown.values_list("pk", "name", "state")}
    lines = {}
    for child, (parent, has_others) in holders.items():
        name, state = known.get(parent, ("", None))
        url = address("job_change", parent, site=site) if name else ""
        job = linked(url, format_html("{} {}", name.rpartition(".")[2], display.short_id(parent)))
        if state in REQUEUEABLE:
            job = format_html("{} ({})", job, STATE_LABELS[JobState(state or CANCELLED)])
        lines[child] = format_html(_("after {job} and others") if has_others else _("after {job}"), job=job)
    return lines
