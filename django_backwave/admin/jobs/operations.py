"""The admin's operations on jobs, with their permissions, messages and log entries."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum
from functools import partial
from typing import Any, cast
from uuid import UUID

from django import forms
from django.contrib import messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.core.exceptions import ValidationError
from django.http import HttpRequest, QueryDict
from django.utils import timezone
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave import operations
from django_backwave.admin.common.base import OPERATE
from django_backwave.admin.common.links import address, linked
from django_backwave.admin.common.number_fields import WholeField
from django_backwave.base.durations import NOTHING
from django_backwave.base.timestamps import to_utc
from django_backwave.client.datetime_checks import checked_instant
from django_backwave.client.name_checks import check_new_queue, check_note, check_step_word
from django_backwave.client.payload import encode_event, shown
from django_backwave.conf import jobs_database
from django_backwave.core.actions import (
    CancelResult,
    ChangeResult,
    DiscardResult,
    RequeueResult,
    RescheduleResult,
    RunAgain,
    RunAgainResult,
    SendResult,
)
from django_backwave.core.bounds import HIGHEST, LOWEST, MOST_PARENTS, QUEUE_LENGTH
from django_backwave.core.jsontext import decode_json
from django_backwave.core.states import PENDING
from django_backwave.core.user_input import cleaned
from django_backwave.exceptions import InvalidJob
from django_backwave.features.steps.store import operate as events
from django_backwave.models import Job
from django_backwave.monitoring.reads import latches
from django_backwave.store.database import clock
from django_backwave.store.operate import actions, adjust, discard

#: The result of an operation for one job. A RunAgain also identifies the new or conflicting job.
type Outcome = Enum | RunAgain


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """An operation that the admin offers for jobs.

    ``log_messages`` has the entry for Django's admin log, for each result that changes a job.
    ``result_messages`` has the message to the user, for each result of an operation on a single job.
    ``options`` parses the form into keyword arguments for ``run``.
    """

    verb: str
    permission: str
    run: Callable[..., Mapping[UUID, Outcome]]
    changes: Mapping[Enum, Any]
    single: Mapping[Enum, Any]
    options: Callable[[QueryDict, Job], dict[str, Any]] = field(default=lambda _form, _job: {})

    def allowed(self, request: HttpRequest) -> bool:
        """Whether the user has this operation's permission."""
        return bool(request.user.has_perm(self.permission))


def requeue_choices(form: QueryDict) -> dict[str, Any]:
    """Parse the requeue form's options that apply to both single and bulk requeues."""
    return {"reset_failures": "keep_failures" not in form, "spare_outdated": "spare_outdated" in form}


def _requeue_options(form: QueryDict, _job: Job) -> dict[str, Any]:
    return requeue_choices(form) | {"spare_discarded": "discarded" not in form}


def discard_choices(form: QueryDict) -> dict[str, Any]:
    """Parse the discard form's options. Raises ValidationError."""
    try:
        return {"note": check_note(form.get("note", "").strip()), "done": "done" in form}
    except InvalidJob as error:
        raise ValidationError(str(error)) from error


def field_value(kind: forms.Field, typed: str | None, label: str, example: str) -> Any:
    """Clean a form value. The ValidationError names the field and the input, and gives a valid example."""
    try:
        return kind.clean(typed)
    except ValidationError as error:
        raise _refusal(label, typed, " ".join(error.messages), example) from error


def _refusal(label: str, typed: str | None, reason: str, example: str) -> ValidationError:
    return ValidationError(
        _("%(label)s cannot be %(typed)s. %(reason)s For example: %(example)s"),
        params={"label": label, "typed": shown(typed or ""), "reason": reason, "example": example},
    )


def _due_at(form: QueryDict, job: Job) -> dict[str, Any]:
    now, zone = clock.read(jobs_database()), timezone.get_current_timezone()
    label, typed = _("Due"), form.get("due_at")
    example = f"{(now + timedelta(days=1)).astimezone(zone):%Y-%m-%d} 12:00"
    # Browsers send an <input type="datetime-local"> in these formats.
    read = field_value(
        forms.DateTimeField(input_formats=["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"]), typed, label, example
    )
    try:
        due_at = checked_instant(read, label)
    except ValueError as error:
        raise _refusal(label, typed, str(error), example) from error
    if due_at < now:  # a browser sends 12/31/26 as the year 26
        reason = _("That is %(instant)s, which is past. Check the year, or press Run now.")
        raise _refusal(label, typed, reason % {"instant": read.isoformat(" ", "seconds")}, example)
    if job.state in PENDING and job.expires_at and to_utc(job.expires_at) <= due_at:
        reason = _("The job expires by then. To remove its expiry, cancel and requeue it first.")
        raise ValidationError(reason)
    return {"due_at": due_at}


def _changes(form: QueryDict, job: Job) -> dict[str, Any]:
    # Write only the fields that the user edited: somebody else may have changed the others.
    before = {
        "priority": form.get("shown_priority", str(job.priority)),
        "queue": form.get("shown_queue", job.queue),
    }
    priority = field_value(
        WholeField(min_value=LOWEST, max_value=HIGHEST), form.get("priority"), _("Priority"), "10"
    )
    queue = form.get("queue", "")
    if queue != before["queue"]:
        queue = _queue(queue)
    options = {
        name: value
        for name, value in (("priority", priority), ("queue", queue))
        if str(value) != before[name]
    }
    if not options:
        raise ValidationError(_("Nothing was changed: the job already has this priority and queue."))
    return options


def _queue(typed: str) -> str:
    queue = field_value(forms.CharField(max_length=QUEUE_LENGTH), cleaned(typed), _("Queue"), "default")
    try:
        return check_new_queue(queue, "the job")
    except InvalidJob as error:
        raise _refusal(_("Queue"), typed, str(error), "default") from error


def _event(form: QueryDict, _job: Job) -> dict[str, Any]:
    typed = form.get("value", "").strip()
    try:
        name = check_step_word(form.get("name"), "The event's name")
        return {"name": name, "value": encode_event(decode_json(typed or "null"))}
    except InvalidJob as error:
        raise ValidationError(str(error)) from error
    except (RecursionError, ValueError) as error:
        reason = _("It must be JSON, so put a string in straight double quotes.")
        raise _refusal(_("Value"), typed, reason, '"ana", 7, true') from error


CANCEL = Operation(
    verb="cancel",
    permission="django_backwave.cancel_job",
    run=actions.cancel,
    changes={
        CancelResult.CANCELLED: gettext_lazy("Cancelled."),
        CancelResult.ASKED_TO_STOP: gettext_lazy("Asked to stop."),
    },
    single={
        CancelResult.CANCELLED: gettext_lazy("The job was cancelled. It had not started and will not run."),
        CancelResult.ASKED_TO_STOP: gettext_lazy(
            "The job is running and was asked to stop. The request reaches its handler at the next "
            "heartbeat. Unless the job succeeds first, it ends cancelled."
        ),
        CancelResult.ALREADY_FINISHED: gettext_lazy("Nothing was changed: the job had already finished."),
    },
)

REQUEUE = Operation(
    verb="requeue",
    permission="django_backwave.requeue_job",
    # Another operator may have discarded the job since the page was shown.
    run=partial(actions.requeue, spare_discarded=True),
    changes={RequeueResult.REQUEUED: gettext_lazy("Requeued.")},
    single={
        RequeueResult.REQUEUED: gettext_lazy("The job was requeued."),
        RequeueResult.NOT_REQUEUEABLE: gettext_lazy(
            "Nothing was changed: only dead-lettered, quarantined and cancelled jobs can be requeued."
        ),
        RequeueResult.KEY_BUSY: gettext_lazy(
            "Nothing was changed: another generation of the job's key is unfinished. Wait for that one, or "
            "cancel it first."
        ),
        RequeueResult.DISCARDED: gettext_lazy(
            "Nothing was changed: the job has been discarded. To run it all the same, requeue it again."
        ),
        RequeueResult.SUPERSEDED: gettext_lazy(
            "Nothing was changed: a newer job of its key has taken over the work. Discard this one."
        ),
        RequeueResult.OUTDATED: gettext_lazy(
            "Nothing was changed: the job's key has a newer job. To run the old arguments all the same, "
            "requeue it again."
        ),
    },
    options=_requeue_options,
)

DISCARD = Operation(
    verb="discard",
    permission=CANCEL.permission,
    run=discard.discard,
    changes={DiscardResult.DISCARDED: gettext_lazy("Discarded.")},
    single={
        DiscardResult.DISCARDED: gettext_lazy("The job was discarded. It no longer counts as a dead letter."),
        DiscardResult.NOT_DISCARDABLE: gettext_lazy(
            "Nothing was changed: only dead-lettered and quarantined jobs can be discarded."
        ),
    },
    options=lambda form, _job: discard_choices(form),
)

_RUNNING = gettext_lazy("Nothing was changed: the job is already running.")
_FINISHED = gettext_lazy("Nothing was changed: the job has finished.")
_NOT_RESCHEDULED: dict[Enum, Any] = {
    RescheduleResult.RUNNING: _RUNNING,
    RescheduleResult.ALREADY_FINISHED: _FINISHED,
}

RESCHEDULE = Operation(
    verb="reschedule",
    permission=OPERATE,
    run=adjust.reschedule,
    changes={RescheduleResult.RESCHEDULED: gettext_lazy("Rescheduled.")},
    single={RescheduleResult.RESCHEDULED: gettext_lazy("The job was rescheduled."), **_NOT_RESCHEDULED},
    options=_due_at,
)

RUN_NOW = Operation(
    verb="run_now",
    permission=OPERATE,
    run=adjust.run_now,
    changes={RescheduleResult.RESCHEDULED: gettext_lazy("Made due now.")},
    single={
        RescheduleResult.RESCHEDULED: gettext_lazy("The job is due now."),
        RescheduleResult.IN_SEQUENCE: gettext_lazy(
            "Nothing was changed: the job waits for the earlier jobs of its sequence."
        ),
        **_NOT_RESCHEDULED,
    },
)

MOVE = Operation(
    verb="move",
    permission=OPERATE,
    run=adjust.change,
    changes={ChangeResult.CHANGED: gettext_lazy("Priority or queue changed.")},
    single={
        ChangeResult.CHANGED: gettext_lazy("The job's priority or queue was changed."),
        ChangeResult.RUNNING: _RUNNING,
        ChangeResult.ALREADY_FINISHED: _FINISHED,
        ChangeResult.KEYED: gettext_lazy("Nothing was changed: a job with a key can't change its queue."),
    },
    options=_changes,
)

RUN_AGAIN = Operation(
    verb="run_again",
    permission=REQUEUE.permission,
    run=operations.run_again,
    changes={RunAgainResult.ENQUEUED: gettext_lazy("Run again as a new generation.")},
    single={
        RunAgainResult.ENQUEUED: gettext_lazy("The same work was enqueued as generation {generation}: {job}"),
        RunAgainResult.NO_KEY: gettext_lazy(
            "Nothing was changed: the job has no key, so it has no generations. Requeue it, or enqueue the "
            "work again."
        ),
        RunAgainResult.KEY_BUSY: gettext_lazy(
            "Nothing was changed: generation {generation} of the job's key is unfinished. Wait for it, or "
            "cancel it first: {job}"
        ),
        RunAgainResult.KEY_TAKEN: gettext_lazy(
            "Nothing was changed: the job's key now belongs to jobs with another name: {job}"
        ),
    },
)

SEND_EVENT = Operation(
    verb="send_event",
    permission=OPERATE,
    run=events.send,
    changes={SendResult.SENT: gettext_lazy("Sent an event.")},
    single={
        SendResult.SENT: gettext_lazy("The event was sent."),
        SendResult.NOT_AWAITED: gettext_lazy(
            "Nothing was sent: the job no longer waits for this event, or has been sent one already."
        ),
    },
    options=_event,
)

OPERATIONS = (CANCEL, REQUEUE, DISCARD, RESCHEDULE, RUN_NOW, MOVE, RUN_AGAIN, SEND_EVENT)
BY_VERB = {operation.verb: operation for operation in OPERATIONS}

GONE = gettext_lazy("Nothing was changed: the job no longer exists.")


def operate_on(
    request: HttpRequest, operation: Operation, job_ids: Sequence[UUID], **options: Any
) -> Mapping[UUID, Outcome]:
    """Run an operation on jobs, and write Django's admin log. Return the result for each existing job."""
    if operation is CANCEL:
        _warn_of_children(request, job_ids)
    outcomes = operation.run(job_ids, actor=actor_of(request), using=jobs_database(), **options)
    log(request, operation, {job_id: _result(outcome) for job_id, outcome in outcomes.items()})
    _tell_of_descendants(request, [outcomes[id] for id in outcomes.keys() - set(job_ids)])
    return {id: outcomes[id] for id in job_ids if id in outcomes}


def _tell_of_descendants(request: HttpRequest, outcomes: list[Outcome]) -> None:
    if outcomes:
        counts = _(", ").join(counted(REQUEUE, Counter(map(_result, outcomes))))
        messages.info(
            request,
            _("Jobs that had been cancelled because of an earlier one: %(counts)s.") % {"counts": counts},
        )


def _warn_of_children(request: HttpRequest, job_ids: Sequence[UUID]) -> None:
    if count := latches.waiting_children(list(job_ids), most=MOST_PARENTS, using=jobs_database()):
        text = ngettext(
            "The cancel also reaches %(count)s job that comes next, and so on. A requeue undoes that.",
            "The cancel also reaches %(count)s jobs that come next, and so on. A requeue undoes that.",
            count,
        )
        suffix = "+" if count == MOST_PARENTS else ""
        messages.warning(request, text % {"count": f"{count:,}{suffix}"})


def _result(outcome: Outcome) -> Enum:
    return outcome.result if isinstance(outcome, RunAgain) else outcome


def log(request: HttpRequest, operation: Operation, results: Mapping[UUID, Enum]) -> None:
    """Write an entry to Django's admin log for each job that was changed."""
    using = jobs_database()
    for result, line in operation.changes.items():
        changed = [job_id for job_id, job_result in results.items() if job_result is result]
        if changed:
            jobs = Job.objects.using(using).filter(pk__in=changed).only("pk", "name").order_by("pk")
            LogEntry.objects.log_actions(cast("int", request.user.pk), jobs, CHANGE, str(line))


def actor_of(request: HttpRequest) -> str:
    """Return the actor for Action rows: the username, plus the user's id in case the user is renamed."""
    return f"{request.user.get_username()} (id {request.user.pk})"


def tell_one(request: HttpRequest, operation: Operation, outcome: Outcome | None, *, site: str) -> None:
    """Show the result for one job, with links into this admin site."""
    if outcome is None:
        messages.warning(request, GONE)
        return
    result = _result(outcome)
    level = messages.SUCCESS if result in operation.changes else messages.WARNING
    text = operation.single[result]
    text = _naming(text, outcome, site) if isinstance(outcome, RunAgain) else text
    messages.add_message(request, level, text)


def _naming(text: Any, outcome: RunAgain, site: str) -> str:
    """Fill a "Run again" message with the generation number and a link to that job."""
    job = NOTHING
    if outcome.job_id is not None:
        job = linked(address("job_change", outcome.job_id, site=site), outcome.job_id)
    return format_html(str(text), generation=outcome.generation, job=job)


def tell_many(
    request: HttpRequest, operation: Operation, outcomes: Iterable[Outcome], *, selected: int
) -> None:
    """Show how many jobs had each result, such as "3 cancelled, 1 asked to stop, 2 already finished"."""
    counts = Counter(map(_result, outcomes))
    missing = selected - counts.total()
    parts = counted(operation, counts)
    if missing:
        parts.append(ngettext("%(count)d not found", "%(count)d not found", missing) % {"count": missing})
    tell_counts(request, operation, counts, parts)


def tell_counts(
    request: HttpRequest, operation: Operation, counts: Counter[Enum], parts: Sequence[str]
) -> None:
    """Show the counts as a success message, or as a warning if nothing was changed."""
    changed = any(counts[result] for result in operation.changes)
    level = messages.SUCCESS if changed else messages.WARNING
    messages.add_message(request, level, _(", ").join(parts))


def counted(operation: Operation, counts: Counter[Enum]) -> list[str]:
    """Return a phrase such as "3 cancelled" for each result that occurred."""
    return [_counted(result, counts[result]) for result in operation.single if counts[result]]


def _counted(result: Enum, count: int) -> str:
    busy = ngettext(
        "%(count)d skipped because its key has an unfinished generation",
        "%(count)d skipped because their keys have an unfinished generation",
        count,
    )
    texts: dict[Enum, str] = {
        CancelResult.CANCELLED: ngettext("%(count)d cancelled", "%(count)d cancelled", count),
        CancelResult.ASKED_TO_STOP: ngettext("%(count)d asked to stop", "%(count)d asked to stop", count),
        CancelResult.ALREADY_FINISHED: ngettext(
            "%(count)d already finished", "%(count)d already finished", count
        ),
        RequeueResult.REQUEUED: ngettext("%(count)d requeued", "%(count)d requeued", count),
        RequeueResult.NOT_REQUEUEABLE: ngettext(
            "%(count)d cannot be requeued", "%(count)d cannot be requeued", count
        ),
        RequeueResult.KEY_BUSY: busy,
        RequeueResult.DISCARDED: ngettext(
            "%(count)d left alone because it was discarded (requeue it on its own page)",
            "%(count)d left alone because they were discarded (requeue each on its own page)",
            count,
        ),
        RequeueResult.SUPERSEDED: ngettext(
            "%(count)d left out because a newer job has taken over its work",
            "%(count)d left out because newer jobs have taken over their work",
            count,
        ),
        RequeueResult.OUTDATED: ngettext(
            "%(count)d left out because its key has a newer job",
            "%(count)d left out because their keys have newer jobs",
            count,
        ),
        DiscardResult.DISCARDED: ngettext("%(count)d discarded", "%(count)d discarded", count),
        DiscardResult.NOT_DISCARDABLE: ngettext(
            "%(count)d neither dead-lettered nor quarantined",
            "%(count)d neither dead-lettered nor quarantined",
            count,
        ),
        RunAgainResult.ENQUEUED: ngettext(
            "%(count)d run again as a new generation", "%(count)d run again as new generations", count
        ),
        RunAgainResult.NO_KEY: ngettext(
            "%(count)d without a key (requeue it, or enqueue the work again)",
            "%(count)d without a key (requeue them, or enqueue the work again)",
            count,
        ),
        RunAgainResult.KEY_BUSY: busy,
        RunAgainResult.KEY_TAKEN: ngettext(
            "%(count)d whose key now belongs to jobs with another name",
            "%(count)d whose keys now belong to jobs with other names",
            count,
        ),
    }
    return texts[result] % {"count": count}
