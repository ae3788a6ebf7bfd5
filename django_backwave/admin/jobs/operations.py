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
from django_backwave.admin.common.base import OPERATE_PERMISSION
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.admin.common.number_fields import StrictIntegerField
from django_backwave.base.durations import NO_VALUE
from django_backwave.base.timestamps import to_utc
from django_backwave.client.datetime_checks import check_datetime
from django_backwave.client.name_checks import (
    check_declared_step_name,
    check_operator_note,
    check_queue_and_warn,
)
from django_backwave.client.payload import encode_event, short_repr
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
from django_backwave.core.bounds import MAX_PARENTS, MAX_PRIORITY, MIN_PRIORITY, QUEUE_LENGTH
from django_backwave.core.jsontext import decode_json
from django_backwave.core.states import PENDING
from django_backwave.core.user_input import clean_input
from django_backwave.exceptions import InvalidJob
from django_backwave.features.steps.store import operate as events
from django_backwave.models import Job
from django_backwave.monitoring.reads import latches
from django_backwave.store.database import clock
from django_backwave.store.operate import actions, change_jobs, discard

#: The result of an operation for one job. "Run again" returns a RunAgain, which also has the id of the new
#: job, or of the job that blocked it.
type OperationResult = Enum | RunAgain


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """An operation that the admin offers for jobs.

    ``run`` performs the operation on a list of job ids, and returns the result for each job.
    ``log_messages`` maps each result that means "the job was changed" to its text in Django's admin log.
    ``result_messages`` maps each result to the message that the user sees after operating on a single job.
    ``options`` is a function that parses the submitted form into keyword arguments for ``run``.
    """

    verb: str
    permission: str
    run: Callable[..., Mapping[UUID, OperationResult]]
    log_messages: Mapping[Enum, Any]
    result_messages: Mapping[Enum, Any]
    options: Callable[[QueryDict, Job], dict[str, Any]] = field(default=lambda _form, _job: {})

    def is_permitted(self, request: HttpRequest) -> bool:
        """Whether the user has this operation's permission."""
        return bool(request.user.has_perm(self.permission))


def parse_requeue_form(form: QueryDict) -> dict[str, Any]:
    """Parse the requeue form's options that apply to both single and bulk requeues."""
    return {"reset_failures": "keep_failures" not in form, "spare_outdated": "spare_outdated" in form}


def _parse_single_requeue_form(form: QueryDict, _job: Job) -> dict[str, Any]:
    return parse_requeue_form(form) | {"spare_discarded": "discarded" not in form}


def parse_discard_form(form: QueryDict) -> dict[str, Any]:
    """Parse the discard form's options. Raises ValidationError."""
    try:
        return {"note": check_operator_note(form.get("note", "").strip()), "done": "done" in form}
    except InvalidJob as error:
        raise ValidationError(str(error)) from error


def clean_field(form_field: forms.Field, typed: str | None, label: str, example: str) -> Any:
    """Clean a form value. The ValidationError names the field and the input, and gives a valid example."""
    try:
        return form_field.clean(typed)
    except ValidationError as error:
        raise _invalid_input_error(label, typed, " ".join(error.messages), example) from error


def _invalid_input_error(label: str, typed: str | None, reason: str, example: str) -> ValidationError:
    return ValidationError(
        _("%(label)s cannot be %(typed)s. %(reason)s For example: %(example)s"),
        params={"label": label, "typed": short_repr(typed or ""), "reason": reason, "example": example},
    )


def _parse_reschedule_form(form: QueryDict, job: Job) -> dict[str, Any]:
    now, zone = clock.read(jobs_database()), timezone.get_current_timezone()
    label, typed = _("Due"), form.get("due_at")
    example = f"{(now + timedelta(days=1)).astimezone(zone):%Y-%m-%d} 12:00"
    # Browsers send an <input type="datetime-local"> in these formats.
    read = clean_field(
        forms.DateTimeField(input_formats=["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"]), typed, label, example
    )
    try:
        due_at = check_datetime(read, label)
    except ValueError as error:
        raise _invalid_input_error(label, typed, str(error), example) from error
    if due_at < now:  # probably a two-digit year: a browser sends 12/31/26 as the year 0026
        reason = _("That is %(instant)s, which is past. Check the year, or press Run now.")
        raise _invalid_input_error(
            label, typed, reason % {"instant": read.isoformat(" ", "seconds")}, example
        )
    if job.state in PENDING and job.expires_at and to_utc(job.expires_at) <= due_at:
        reason = _("The job expires by then. To remove its expiry, cancel and requeue it first.")
        raise ValidationError(reason)
    return {"due_at": due_at}


def _parse_priority_and_queue_form(form: QueryDict, job: Job) -> dict[str, Any]:
    # Write only the fields that the user edited: somebody else may have changed the others.
    before = {
        "priority": form.get("shown_priority", str(job.priority)),
        "queue": form.get("shown_queue", job.queue),
    }
    priority = clean_field(
        StrictIntegerField(min_value=MIN_PRIORITY, max_value=MAX_PRIORITY),
        form.get("priority"),
        _("Priority"),
        "10",
    )
    queue = form.get("queue", "")
    if queue != before["queue"]:
        queue = _clean_queue_name(queue)
    options = {
        name: value
        for name, value in (("priority", priority), ("queue", queue))
        if str(value) != before[name]
    }
    if not options:
        raise ValidationError(_("Nothing was changed: the job already has this priority and queue."))
    return options


def _clean_queue_name(typed: str) -> str:
    queue = clean_field(forms.CharField(max_length=QUEUE_LENGTH), clean_input(typed), _("Queue"), "default")
    try:
        return check_queue_and_warn(queue, "the job")
    except InvalidJob as error:
        raise _invalid_input_error(_("Queue"), typed, str(error), "default") from error


def _parse_event_form(form: QueryDict, _job: Job) -> dict[str, Any]:
    typed = form.get("value", "").strip()
    try:
        name = check_declared_step_name(form.get("name"), "The event's name")
        return {"name": name, "value": encode_event(decode_json(typed or "null"))}
    except InvalidJob as error:
        raise ValidationError(str(error)) from error
    except (RecursionError, ValueError) as error:
        reason = _("It must be JSON, so put a string in straight double quotes.")
        raise _invalid_input_error(_("Value"), typed, reason, '"ana", 7, true') from error


CANCEL = Operation(
    verb="cancel",
    permission="django_backwave.cancel_job",
    run=actions.cancel,
    log_messages={
        CancelResult.CANCELLED: gettext_lazy("Cancelled."),
        CancelResult.ASKED_TO_STOP: gettext_lazy("Asked to stop."),
    },
    result_messages={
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
    # Don't requeue discarded jobs by default: another operator may have discarded one since the page loaded.
    run=partial(actions.requeue, spare_discarded=True),
    log_messages={RequeueResult.REQUEUED: gettext_lazy("Requeued.")},
    result_messages={
        RequeueResult.REQUEUED: gettext_lazy("The job was requeued."),
        RequeueResult.NOT_REQUEUEABLE: gettext_lazy(
            "Nothing was changed: only dead-lettered, quarantined and cancelled jobs can be requeued."
        ),
        RequeueResult.KEY_BUSY: gettext_lazy(
            "Nothing was changed: another generation of the job's key is unfinished. Wait for that one, or "
            "cancel it first. If it waits behind this job in a sequence, discard this job instead."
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
    options=_parse_single_requeue_form,
)

DISCARD = Operation(
    verb="discard",
    permission=CANCEL.permission,
    run=discard.discard,
    log_messages={DiscardResult.DISCARDED: gettext_lazy("Discarded.")},
    result_messages={
        DiscardResult.DISCARDED: gettext_lazy("The job was discarded. It no longer counts as a dead letter."),
        DiscardResult.NOT_DISCARDABLE: gettext_lazy(
            "Nothing was changed: only dead-lettered and quarantined jobs can be discarded."
        ),
    },
    options=lambda form, _job: parse_discard_form(form),
)

_RUNNING_MESSAGE = gettext_lazy("Nothing was changed: the job is already running.")
_FINISHED_MESSAGE = gettext_lazy("Nothing was changed: the job has finished.")
_NOT_RESCHEDULED_MESSAGES: dict[Enum, Any] = {
    RescheduleResult.RUNNING: _RUNNING_MESSAGE,
    RescheduleResult.ALREADY_FINISHED: _FINISHED_MESSAGE,
}

RESCHEDULE = Operation(
    verb="reschedule",
    permission=OPERATE_PERMISSION,
    run=change_jobs.reschedule,
    log_messages={RescheduleResult.RESCHEDULED: gettext_lazy("Rescheduled.")},
    result_messages={
        RescheduleResult.RESCHEDULED: gettext_lazy("The job was rescheduled."),
        **_NOT_RESCHEDULED_MESSAGES,
    },
    options=_parse_reschedule_form,
)

RUN_NOW = Operation(
    verb="run_now",
    permission=OPERATE_PERMISSION,
    run=change_jobs.run_now,
    log_messages={RescheduleResult.RESCHEDULED: gettext_lazy("Made due now.")},
    result_messages={
        RescheduleResult.RESCHEDULED: gettext_lazy("The job is due now."),
        RescheduleResult.IN_SEQUENCE: gettext_lazy(
            "Nothing was changed: the job waits for the earlier jobs of its sequence."
        ),
        **_NOT_RESCHEDULED_MESSAGES,
    },
)

MOVE = Operation(
    verb="move",
    permission=OPERATE_PERMISSION,
    run=change_jobs.change,
    log_messages={ChangeResult.CHANGED: gettext_lazy("Priority or queue changed.")},
    result_messages={
        ChangeResult.CHANGED: gettext_lazy("The job's priority or queue was changed."),
        ChangeResult.RUNNING: _RUNNING_MESSAGE,
        ChangeResult.ALREADY_FINISHED: _FINISHED_MESSAGE,
        ChangeResult.KEYED: gettext_lazy("Nothing was changed: a job with a key can't change its queue."),
    },
    options=_parse_priority_and_queue_form,
)

RUN_AGAIN = Operation(
    verb="run_again",
    permission=REQUEUE.permission,
    run=operations.run_again,
    log_messages={RunAgainResult.ENQUEUED: gettext_lazy("Run again as a new generation.")},
    result_messages={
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
        RunAgainResult.PARENT_GONE: gettext_lazy(
            "Nothing was changed: a job that it came after has not succeeded. Run both again, or enqueue a "
            "copy, which runs without that job's work."
        ),
    },
)

SEND_EVENT = Operation(
    verb="send_event",
    permission=OPERATE_PERMISSION,
    run=events.send,
    log_messages={SendResult.SENT: gettext_lazy("Sent an event.")},
    result_messages={
        SendResult.SENT: gettext_lazy("The event was sent."),
        SendResult.NOT_AWAITED: gettext_lazy(
            "Nothing was sent: the job no longer waits for this event, or has been sent one already."
        ),
    },
    options=_parse_event_form,
)

OPERATIONS = (CANCEL, REQUEUE, DISCARD, RESCHEDULE, RUN_NOW, MOVE, RUN_AGAIN, SEND_EVENT)
BY_VERB = {operation.verb: operation for operation in OPERATIONS}

JOB_GONE_MESSAGE = gettext_lazy("Nothing was changed: the job no longer exists.")


def run_operation(
    request: HttpRequest, operation: Operation, job_ids: Sequence[UUID], **options: Any
) -> Mapping[UUID, OperationResult]:
    """Run an operation on jobs, and write Django's admin log. Return the result for each existing job."""
    if operation is CANCEL:
        _warn_that_children_are_cancelled(request, job_ids)
    outcomes = operation.run(job_ids, actor=actor_of(request), using=jobs_database(), **options)
    write_admin_log(
        request, operation, {job_id: _result_enum_of(outcome) for job_id, outcome in outcomes.items()}
    )
    _report_requeued_descendants(request, [outcomes[id] for id in outcomes.keys() - set(job_ids)])
    return {id: outcomes[id] for id in job_ids if id in outcomes}


def _report_requeued_descendants(request: HttpRequest, outcomes: list[OperationResult]) -> None:
    if outcomes:
        counts = _(", ").join(describe_result_counts(REQUEUE, Counter(map(_result_enum_of, outcomes))))
        messages.info(
            request,
            _("Jobs that had been cancelled because of an earlier one: %(counts)s.") % {"counts": counts},
        )


def _warn_that_children_are_cancelled(request: HttpRequest, job_ids: Sequence[UUID]) -> None:
    if count := latches.count_waiting_children(list(job_ids), most=MAX_PARENTS, using=jobs_database()):
        text = ngettext(
            "The cancel also reaches %(count)s job that comes next, and so on. A requeue undoes that.",
            "The cancel also reaches %(count)s jobs that come next, and so on. A requeue undoes that.",
            count,
        )
        suffix = "+" if count == MAX_PARENTS else ""
        messages.warning(request, text % {"count": f"{count:,}{suffix}"})


def _result_enum_of(outcome: OperationResult) -> Enum:
    return outcome.result if isinstance(outcome, RunAgain) else outcome


def write_admin_log(request: HttpRequest, operation: Operation, results: Mapping[UUID, Enum]) -> None:
    """Write an entry to Django's admin log for each job that was changed."""
    using = jobs_database()
    for result, line in operation.log_messages.items():
        changed = [job_id for job_id, job_result in results.items() if job_result is result]
        if changed:
            jobs = Job.objects.using(using).filter(pk__in=changed).only("pk", "name").order_by("pk")
            LogEntry.objects.log_actions(cast("int", request.user.pk), jobs, CHANGE, str(line))


def actor_of(request: HttpRequest) -> str:
    """Return the actor for Action rows: the username, plus the user's id in case the user is renamed."""
    return f"{request.user.get_username()} (id {request.user.pk})"


def show_result_message(
    request: HttpRequest, operation: Operation, outcome: OperationResult | None, *, site: str
) -> None:
    """Show the result for one job, with links into this admin site."""
    if outcome is None:
        messages.warning(request, JOB_GONE_MESSAGE)
        return
    result = _result_enum_of(outcome)
    level = messages.SUCCESS if result in operation.log_messages else messages.WARNING
    text = operation.result_messages[result]
    text = _format_run_again_message(text, outcome, site) if isinstance(outcome, RunAgain) else text
    messages.add_message(request, level, text)


def _format_run_again_message(text: Any, outcome: RunAgain, site: str) -> str:
    """Fill a "Run again" message with the generation number and a link to that job."""
    job = NO_VALUE
    if outcome.job_id is not None:
        job = link_or_text(admin_url("job_change", outcome.job_id, site=site), outcome.job_id)
    return format_html(str(text), generation=outcome.generation, job=job)


def show_results_summary(
    request: HttpRequest, operation: Operation, outcomes: Iterable[OperationResult], *, selected: int
) -> None:
    """Show how many jobs had each result, such as "3 cancelled, 1 asked to stop, 2 already finished"."""
    counts = Counter(map(_result_enum_of, outcomes))
    missing = selected - counts.total()
    parts = describe_result_counts(operation, counts)
    if missing:
        parts.append(ngettext("%(count)d not found", "%(count)d not found", missing) % {"count": missing})
    show_counts_message(request, operation, counts, parts)


def show_counts_message(
    request: HttpRequest, operation: Operation, counts: Counter[Enum], parts: Sequence[str]
) -> None:
    """Show the counts as a success message, or as a warning if nothing was changed."""
    changed = any(counts[result] for result in operation.log_messages)
    level = messages.SUCCESS if changed else messages.WARNING
    messages.add_message(request, level, _(", ").join(parts))


def describe_result_counts(operation: Operation, counts: Counter[Enum]) -> list[str]:
    """Return a phrase such as "3 cancelled" for each result that occurred."""
    return [
        _describe_result_count(result, counts[result])
        for result in operation.result_messages
        if counts[result]
    ]


def _describe_result_count(result: Enum, count: int) -> str:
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
        RunAgainResult.PARENT_GONE: ngettext(
            "%(count)d whose parent has not succeeded", "%(count)d whose parents have not succeeded", count
        ),
    }
    return texts[result] % {"count": count}
