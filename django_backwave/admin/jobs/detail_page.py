"""The contents of a job's page."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from django.db.models import Q
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.links import address, linked
from django_backwave.admin.jobs import attempts
from django_backwave.base.durations import duration, seconds_between
from django_backwave.base.why_messages import reason
from django_backwave.client.notes import Progress, Word
from django_backwave.core import celery
from django_backwave.core.outcome import short_class
from django_backwave.core.states import (
    GIVEN_UP,
    PENDING,
    REQUEUEABLE,
    UNFINISHED,
    JobState,
)
from django_backwave.models import Job, Worker
from django_backwave.models.action import Action
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.monitoring.reads.why import explain
from django_backwave.reasons import Reason
from django_backwave.store.reads import lookups

Facts = list[tuple[str, Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPage:
    """All parts of the page, ready for the template."""

    state: SafeString
    reasons: list[Reason]
    may_run_now: bool
    may_discard_head: bool
    may_requeue_parent: bool
    may_cancel: bool
    may_requeue: bool
    may_discard: bool
    may_operate: bool
    due_input: str
    facts: Facts
    lease: Facts
    progress: Facts
    tags: Any
    arguments: Any
    headers: Any
    output: Any
    cause: Any
    attempts: attempts.Attempts
    actions: list[tuple[Any, ...]] = field(default_factory=list)


def job_page(
    job: Job, *, now: datetime, secrets: bool, may: Mapping[str, bool], visible: Q, site: str, using: str
) -> JobPage:
    """Read a job's related rows, and build the contents of its detail page.

    Without ``secrets``, the permission to see payloads, neither arguments nor headers, tags, output, cause,
    messages, tracebacks and logs are read from the database.
    """
    state = display.state_of(job)
    reasons = for_user(explain(job.pk, using=using, now=now).reasons, may_operate=may["operate"])
    reasons = [_unless_hidden(each, visible, using) for each in reasons]
    is_discarded = reasons[0].code == "discarded"
    waits_for_jobs = state is JobState.WAITING and job.lane is None
    can_start_sooner = not job.sequence if waits_for_jobs else job.due_at > now
    history = attempts.of(job, now=now, secrets=secrets, using=using)
    phase = phases_of([job], using=using, now=now).get(job.pk)
    return JobPage(
        state=display.badge(_("discarded"), "quiet") if is_discarded else display.state_badge(job, phase),
        reasons=reasons,
        may_run_now=may["operate"] and state in PENDING and can_start_sooner,
        may_discard_head=may["discard"] and bool(job.sequence),
        may_requeue_parent=may["requeue"],
        may_cancel=may["cancel"] and state in UNFINISHED and job.cancel_requested_at is None,
        may_requeue=may["requeue"] and state in REQUEUEABLE,
        may_discard=may["discard"] and state in GIVEN_UP,
        may_operate=may["operate"] and state in PENDING,
        due_input=display.for_input(job.due_at),
        facts=[*_facts(job, now), *_lane(job, site if may["view_limit"] else None), *_sequence(job, site)],
        lease=_lease(job, now, using) if state is JobState.RUNNING else [],
        arguments=display.call(job.name, job.payload, is_celery=job.schema == celery.SCHEMA)
        if secrets
        else display.hidden(VIEW_PAYLOAD),
        progress=_progress(job, now, secrets=secrets),
        tags=display.tags(_words(job.pk, using)) if secrets else "",
        headers=display.pretty(job.headers) if secrets and job.headers else "",
        output=_output(job, secrets=secrets),
        cause=_cause(job, history.latest) if secrets else "",
        attempts=history,
        actions=[_action(action) for action in lookups.actions_on(job.pk, using=using)],
    )


def took(job: Any, now: datetime, *, is_discarded: bool = False) -> str:
    """Return the handler's run time so far, or the job's age if it is waiting or was discarded."""
    if (display.state_of(job) is not JobState.RUNNING and not job.finished_at) or is_discarded:
        return _("%(duration)s old") % {"duration": duration(seconds_between(job.enqueued_at, now))}
    if not job.started_at:
        return _("did not start") if job.finished_at else _("starting")
    text = _("ran %(duration)s") if job.finished_at else _("running %(duration)s")
    return text % {"duration": duration(seconds_between(job.started_at, job.finished_at or now))}


def for_user(found: Iterable[Reason], *, may_operate: bool) -> list[Reason]:
    """Redact reasons for this user: only operators may see which connection has locked a job."""
    return [reason("locked") if each.code == "locked" and not may_operate else each for each in found]


def _unless_hidden(original: Reason, visible: Q, using: str) -> Reason:
    """Replace a reason that names a job which the project's ``get_queryset`` hides from the user."""
    ids = [original.values[name] for name in ("job", "child") if name in original.values]
    if visible and ids and Job.objects.using(using).filter(~visible, pk__in=ids).exists():
        return replace(reason("hidden"), act=original.act)
    return original


def _facts(job: Job, now: datetime) -> Facts:
    lease, timeout = job.lease_seconds, job.timeout_seconds
    facts: Facts = [
        (_("Queue"), job.queue),
        (_("Priority"), job.priority),
        (_("Attempt"), job.start_number),
        (_("Failures"), display.failures(job)),
        (_("Enqueued"), display.instant_and_relative(job.enqueued_at, now)),
        (_("Due"), display.instant_and_relative(job.due_at, now)),
    ]
    moments = (
        (_("Expires"), job.expires_at),
        (_("Started"), job.started_at),
        (_("Finished"), job.finished_at),
        (_("Cancel requested"), job.cancel_requested_at),
        (_("First due"), job.first_due_at),
        (_("Unroutable since"), job.unroutable_since),
    )
    facts += [(label, display.instant_and_relative(at, now)) for label, at in moments if at is not None]
    if job.started_at and job.finished_at:
        facts.append((_("Ran for"), duration(seconds_between(job.started_at, job.finished_at))))
    if job.schema is not None:
        facts.append((_("Schema"), job.schema))
    # For a Celery task, Celery decides about retries, and a worker may apply a timeout that is not stored.
    is_celery = job.schema == celery.SCHEMA
    if not is_celery:
        facts.append((_("Backoff"), display.backoff(job)))
    facts.append((_("Lease"), _("worker's default") if lease is None else duration(lease)))
    if timeout is not None or not is_celery:
        facts.append((_("Timeout"), _("none") if timeout is None else duration(timeout)))
    return facts


def _lane(job: Job, site: str | None) -> Facts:
    if not job.lane:
        return []
    return [
        (
            _("Lane"),
            linked(address("limit_change", job.lane, site=site) if site else "", job.lane.removesuffix("/")),
        )
    ]


def _sequence(job: Job, site: str) -> Facts:
    if not job.sequence:
        return []
    url = f"{address('job_changelist', site=site)}?{urlencode({'sequence': job.sequence})}"
    return [(_("Sequence"), linked(url, job.sequence))]


def _progress(job: Job, now: datetime, *, secrets: bool) -> Facts:
    """Return the rows for the handler's latest progress. The message needs ``secrets``, like the output."""
    progress = Progress.read(job.progress)
    if progress is None:
        return []
    facts: Facts = [(_("Progress"), display.progress_bar(progress))]
    if progress.message:
        facts.append((_("Message"), progress.message if secrets else display.hidden(VIEW_PAYLOAD)))
    return [*facts, (_("Updated"), display.instant_and_relative(progress.at, now))]


def _words(job_id: UUID, using: str) -> list[Word]:
    return sorted(Word(tag.key, tag.value) for tag in lookups.tags_of(job_id, using=using))


def _lease(job: Job, now: datetime, using: str) -> Facts:
    worker = lookups.workers_named([job.worker], using=using).get(job.worker)
    return [
        (_("Worker"), job.worker),
        (_("Worker seen"), seen(worker, now)),
        (_("Held until"), display.instant_and_relative(job.lease_expires_at, now)),
    ]


def seen(worker: Worker | None, now: datetime) -> SafeString | str:
    """Render when a worker was last seen."""
    if worker is None:
        return display.badge(_("unknown"), "quiet")
    return display.instant_and_relative(worker.seen_at, now)


def _cause(job: Job, latest: attempts.AttemptPart | None) -> Any:
    """Return the job's cause, unless that only repeats the error of its latest attempt."""
    error = short_class(latest.error_class) if latest else ""
    is_repeated = error and job.cause.partition(": ")[0] == error
    return display.block(job.cause) if job.cause and not is_repeated else ""


def _output(job: Job, *, secrets: bool) -> Any:
    if display.state_of(job) is not JobState.SUCCEEDED or (secrets and job.output is None):
        return ""
    return display.pretty(job.output) if secrets else display.hidden(VIEW_PAYLOAD)


def _action(action: Action) -> tuple[Any, ...]:
    return (display.instant(action.at), action.actor, verb(action), result(action))


def verb(action: Action) -> str:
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
        "delete_message": _("delete an unsent message"),
        "override": _("override the time"),
        "take_back": _("take back the time"),
    }
    return known.get(action.verb, action.verb)


def result(action: Action) -> str:
    """Return the translated result of an action, with its details."""
    known = {
        "cancelled": _("cancelled"),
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
        "enqueued": _("enqueued"),
        "job exists": _("job exists"),
    }
    label = known.get(action.result, action.result)
    if action.job_id is not None and action.queue:
        return _("%(result)s, to the queue %(queue)s") % {"result": label, "queue": action.queue}
    return f"{label}: {action.detail}" if action.detail else label
