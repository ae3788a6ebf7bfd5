"""Collects what the admin's detail page shows about a job."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from django.db.models import Q
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.admin.jobs.detail import attempts
from django_backwave.base.durations import format_duration, seconds_between
from django_backwave.client.notes import Progress, Word
from django_backwave.core import celery
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import (
    GIVEN_UP,
    PENDING,
    REQUEUEABLE,
    UNFINISHED,
    JobState,
)
from django_backwave.features.steps import reads as steps
from django_backwave.models import Job, Worker
from django_backwave.models.action import Action
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.monitoring.reads.why import explain_job
from django_backwave.reasons import Reason
from django_backwave.store.common import job_tenants
from django_backwave.store.reads import lookups
from django_backwave.why_messages import build_reason, lane_without_tenant, without_names_from_arguments

LabelledValues = list[tuple[str, Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPage:
    """The contents of a job's detail page, ready for the template."""

    state: SafeString
    reasons: list[Reason]
    waits_for_parts: bool
    awaited_events: Sequence[str]
    pause_ids: list[str]
    may_run_now: bool
    may_discard_head: bool
    may_requeue_parent: bool
    may_cancel: bool
    may_requeue: bool
    may_discard: bool
    may_operate: bool
    due_input: str
    facts: LabelledValues
    lease: LabelledValues
    progress: LabelledValues
    tags: Any
    arguments: Any
    headers: Any
    output: Any
    cause: Any
    attempts: attempts.AttemptsSection
    actions: list[tuple[Any, ...]] = field(default_factory=list)


def build_job_page(
    job: Job, *, now: datetime, secrets: bool, may: Mapping[str, bool], visible: Q, site: str, using: str
) -> JobPage:
    """Read a job's related rows, and build the contents of its detail page.

    ``secrets`` says whether the user may see payloads. If not, the job's arguments, headers, tags, output,
    cause, error messages, tracebacks and logs are not even read from the database. Its sequence and the
    tenant of its lane are hidden too, because they are made from the arguments.
    """
    state = display.state_of(job)
    found = explain_job(job.pk, using=using, now=now).reasons
    reasons = redact_reasons(found, may_operate=may["operate"], secrets=secrets)
    reasons = [_redact_reason_about_hidden_job(each, visible, using) for each in reasons]
    is_discarded = reasons[0].code == "discarded"
    waits_for_jobs = state is JobState.WAITING and job.lane is None
    can_start_sooner = not job.sequence if waits_for_jobs else job.due_at > now
    # "Run now" would only replay the handler up to the same wait.
    awaits_event = any(each.code == "receiving" for each in reasons)
    history = attempts.load_attempts(job, now=now, secrets=secrets, using=using)
    phase = phases_of([job], using=using, now=now).get(job.pk)
    return JobPage(
        state=display.badge(_("discarded"), "quiet") if is_discarded else display.state_badge(job, phase),
        reasons=reasons,
        waits_for_parts=any(each.code == "parts" for each in reasons),
        awaited_events=_awaited_events(job, using) if awaits_event else (),
        pause_ids=_pause_ids(job, using) if any(each.operation == "resume" for each in reasons) else [],
        may_run_now=may["operate"] and state in PENDING and can_start_sooner and not awaits_event,
        may_discard_head=may["discard"] and bool(job.sequence),
        may_requeue_parent=may["requeue"],
        may_cancel=may["cancel"] and state in UNFINISHED and job.cancel_requested_at is None,
        may_requeue=may["requeue"] and state in REQUEUEABLE,
        may_discard=may["discard"] and state in GIVEN_UP,
        may_operate=may["operate"] and state in PENDING,
        due_input=display.datetime_input_value(job.due_at),
        facts=[
            *_tenant_rows(job, using),
            *_summary_rows(job, now),
            *_lane_rows(job, site if may["view_limit"] else None, secrets=secrets),
            *_sequence_rows(job, site, secrets=secrets),
        ],
        lease=_lease_rows(job, now, using) if state is JobState.RUNNING else [],
        arguments=display.render_call(job.name, job.payload, is_celery=job.schema == celery.SCHEMA)
        if secrets
        else display.hidden_placeholder(VIEW_PAYLOAD),
        progress=_progress_rows(job, now, secrets=secrets),
        tags=display.tag_badges(_load_tags(job.pk, using)) if secrets else "",
        headers=display.json_block(job.headers) if secrets and job.headers else "",
        output=_render_output(job, secrets=secrets),
        cause=_render_cause(job, history.latest) if secrets else "",
        attempts=history,
        actions=[_operator_action_row(action) for action in lookups.actions_on(job.pk, using=using)],
    )


def _awaited_events(job: Job, using: str) -> Sequence[str]:
    wait = steps.current_waits([job.pk], using=using).get(job.pk)
    return wait.events if wait else ()


def _pause_ids(job: Job, using: str) -> list[str]:
    return [str(pause.pk) for pause in lookups.pauses_of(job.queue, using=using)]


def _has_ended_with_an_attempt(job: Any) -> bool:
    """Whether the time from a finished job's start to its end is a run time.

    A job that was cancelled or quarantined may have waited since its last attempt, as for a retry.
    """
    return bool(job.started_at) and job.state in (JobState.SUCCEEDED, JobState.DEAD_LETTERED)


def describe_run_time(job: Any, now: datetime, *, is_discarded: bool = False) -> str:
    """Return the handler's run time so far, or the job's age if it is waiting or was discarded."""
    if (display.state_of(job) is not JobState.RUNNING and not job.finished_at) or is_discarded:
        return _("%(duration)s old") % {"duration": format_duration(seconds_between(job.enqueued_at, now))}
    if job.finished_at and not _has_ended_with_an_attempt(job):
        count = 0 if job.attempt == LAST_ATTEMPT else job.start_number  # ``resolve()``'s rows never ran
        text = ngettext("after %(count)d attempt", "after %(count)d attempts", count)
        return text % {"count": count} if count else _("did not start")
    if not job.started_at:
        return _("starting")
    text = _("ran %(duration)s") if job.finished_at else _("running %(duration)s")
    return text % {"duration": format_duration(seconds_between(job.started_at, job.finished_at or now))}


def redact_reasons(found: Iterable[Reason], *, may_operate: bool, secrets: bool) -> list[Reason]:
    """Remove details from the explanations of ``why()`` that this user may not see.

    Only operators may see which database connection holds the lock on a job. Without ``secrets``, the names
    that are made from arguments are hidden.
    """
    shown = found if secrets else map(without_names_from_arguments, found)
    return [build_reason("locked") if each.code == "locked" and not may_operate else each for each in shown]


def _redact_reason_about_hidden_job(original: Reason, visible: Q, using: str) -> Reason:
    """Return a generic explanation in place of one that names a job which this user may not see."""
    ids = [original.values[name] for name in ("job", "child") if name in original.values]
    if visible and ids and Job.objects.using(using).filter(~visible, pk__in=ids).exists():
        return replace(build_reason("hidden"), act=original.act)
    return original


def _tenant_rows(job: Job, using: str) -> LabelledValues:
    """Return the job's tenant. Users see it even without the permission that loads ``job.headers``."""
    tenant = job_tenants.read_tenants([job.pk], using=using).get(job.pk)
    return [(_("Tenant"), tenant)] if tenant else []


def _summary_rows(job: Job, now: datetime) -> LabelledValues:
    lease, timeout = job.lease_seconds, job.timeout_seconds
    facts: LabelledValues = [
        (_("Queue"), job.queue),
        (_("Priority"), job.priority),
        (_("Attempt"), job.start_number),
        (_("Failures"), display.format_failures(job)),
        (_("Enqueued"), display.timestamp_with_relative_time(job.enqueued_at, now)),
        (_("Due"), display.timestamp_with_relative_time(job.due_at, now)),
    ]
    moments = (
        (_("Expires"), job.expires_at),
        (_("Started"), job.started_at),
        (_("Finished"), job.finished_at),
        (_("Cancel requested"), job.cancel_requested_at),
        (_("First due"), job.first_due_at),
        (_("Unroutable since"), job.unroutable_since),
    )
    facts += [
        (label, display.timestamp_with_relative_time(at, now)) for label, at in moments if at is not None
    ]
    if job.finished_at and _has_ended_with_an_attempt(job):
        facts.append((_("Ran for"), format_duration(seconds_between(job.started_at, job.finished_at))))
    if job.schema is not None:
        facts.append((_("Schema"), job.schema))
    # For a Celery task, Celery decides about retries, and a worker may apply a timeout that is not stored.
    is_celery = job.schema == celery.SCHEMA
    if not is_celery:
        facts.append((_("Backoff"), display.describe_backoff(job)))
    facts.append((_("Lease"), _("worker's default") if lease is None else format_duration(lease)))
    if timeout is not None or not is_celery:
        facts.append((_("Timeout"), _("none") if timeout is None else format_duration(timeout)))
    return facts


def _lane_rows(job: Job, site: str | None, *, secrets: bool) -> LabelledValues:
    if not job.lane:
        return []
    if not secrets and (shown := lane_without_tenant(job.lane)) != job.lane:
        return [(_("Lane"), shown)]
    return [
        (
            _("Lane"),
            link_or_text(
                admin_url("limit_change", job.lane, site=site) if site else "", job.lane.removesuffix("/")
            ),
        )
    ]


def _sequence_rows(job: Job, site: str, *, secrets: bool) -> LabelledValues:
    if not job.sequence:
        return []
    if not secrets:
        return [(_("Sequence"), display.hidden_placeholder(VIEW_PAYLOAD))]
    url = f"{admin_url('job_changelist', site=site)}?{urlencode({'sequence': job.sequence})}"
    return [(_("Sequence"), link_or_text(url, job.sequence))]


def _progress_rows(job: Job, now: datetime, *, secrets: bool) -> LabelledValues:
    """Return the table rows for the progress that the handler last reported.

    The progress message may contain private data, so it is shown only if ``secrets`` is true.
    """
    progress = Progress.read(job.progress)
    if progress is None:
        return []
    facts: LabelledValues = [(_("Progress"), display.progress_bar(progress))]
    if progress.message:
        facts.append(
            (_("Message"), progress.message if secrets else display.hidden_placeholder(VIEW_PAYLOAD))
        )
    return [*facts, (_("Updated"), display.timestamp_with_relative_time(progress.at, now))]


def _load_tags(job_id: UUID, using: str) -> list[Word]:
    return sorted(Word(tag.key, tag.value) for tag in lookups.tags_of(job_id, using=using))


def _lease_rows(job: Job, now: datetime, using: str) -> LabelledValues:
    worker = lookups.workers_named([job.worker], using=using).get(job.worker)
    return [
        (_("Worker"), job.worker),
        (_("Worker seen"), worker_last_seen(worker, now)),
        (_("Held until"), display.timestamp_with_relative_time(job.lease_expires_at, now)),
    ]


def worker_last_seen(worker: Worker | None, now: datetime) -> SafeString | str:
    """Render when a worker was last seen."""
    if worker is None:
        return display.badge(_("unknown"), "quiet")
    return display.timestamp_with_relative_time(worker.seen_at, now)


def _render_cause(job: Job, latest: attempts.AttemptDisplay | None) -> Any:
    """Render the stored reason why the job ended, unless it only repeats the latest attempt's error."""
    error = short_class_name(latest.error_class) if latest else ""
    is_repeated = error and job.cause.partition(": ")[0] == error
    return display.text_block(job.cause) if job.cause and not is_repeated else ""


def _render_output(job: Job, *, secrets: bool) -> Any:
    if display.state_of(job) is not JobState.SUCCEEDED or (secrets and job.output is None):
        return ""
    return display.shortened_json_block(job.output) if secrets else display.hidden_placeholder(VIEW_PAYLOAD)


def _operator_action_row(action: Action) -> tuple[Any, ...]:
    return (display.timestamp(action.at), action.actor, action_label(action), action_result_label(action))


def action_label(action: Action) -> str:
    """Return the translated name of an action's operation."""
    known = {
        "enqueue": _("enqueue"),
        "cancel": _("cancel"),
        "requeue": _("requeue"),
        "discard": _("discard"),
        "reschedule": _("reschedule"),
        "run_now": _("run now"),
        "run_again": _("run again"),
        "change": _("change"),
        "send_event": _("send an event"),
        "pause": _("pause"),
        "resume": _("resume"),
        "set_limit": _("set a limit"),
        "reset_limit": _("reset a limit"),
        "open_limit": _("open a limit"),
        "store": _("store"),
        "remove": _("remove"),
        "delete": _("delete"),
        "delete_message": _("delete an unsent message"),
        "override": _("override the time"),
        "take_back": _("take back the time"),
    }
    return known.get(action.verb, action.verb)


def action_result_label(action: Action) -> str:
    """Return the translated result of an action, with its details."""
    known = {
        "cancelled": _("cancelled"),
        "cancelled through a parent": _("cancelled through a parent"),
        "kept cancelled": _("kept cancelled"),
        "asked to stop": _("asked to stop"),
        "requeued": _("requeued"),
        "discarded": _("discarded"),
        "done by hand": _("done by hand"),
        "due now": _("due now"),
        "changed": _("changed"),
        "paused": _("paused"),
        "already paused": _("already paused"),
        "resumed": _("resumed"),
        "not paused": _("not paused"),
        "added": _("added"),
        "removed": _("removed"),
        "deleted": _("deleted"),
        "enqueued": _("enqueued"),
        "job exists": _("job exists"),
    }
    label = known.get(action.result, action.result)
    if action.job_id is not None and action.queue:
        return _("%(result)s, to the queue %(queue)s") % {"result": label, "queue": action.queue}
    return f"{label}: {action.detail}" if action.detail else label
