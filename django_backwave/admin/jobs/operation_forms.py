"""Parses the forms of the admin's operations into keyword arguments for their store functions."""

from datetime import timedelta
from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.http import QueryDict
from django.utils import timezone
from django.utils.translation import gettext as _

from django_backwave.admin.common.number_fields import StrictIntegerField
from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.payload import encode_event
from django_backwave.client.datetime_checks import check_datetime
from django_backwave.client.name_checks import (
    check_declared_step_name,
    check_operator_note,
    check_queue,
)
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import MAX_PRIORITY, MIN_PRIORITY, QUEUE_LENGTH
from django_backwave.core.states import PENDING
from django_backwave.core.text.jsontext import decode_json
from django_backwave.core.text.user_input import clean_input
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.store.database import clock


def parse_requeue_form(form: QueryDict) -> dict[str, Any]:
    """Parse the requeue form's options that apply to both single and bulk requeues."""
    return {"reset_failures": "keep_failures" not in form, "spare_outdated": "spare_outdated" in form}


def parse_single_requeue_form(form: QueryDict, _job: Job) -> dict[str, Any]:
    """Parse the requeue form of one job. Unlike the bulk form, it can requeue a discarded job."""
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


def _refuse_unseen_change(label: str, shown: str, current: str) -> None:
    """Raise ValidationError if a value has changed since the form showed it.

    The refused form then offers a checkbox, which sends the current value as the shown one.
    """
    if shown != current:
        text = _(
            "Nothing was changed: “%(label)s” has been changed since your page was loaded. To replace the "
            "new value, tick the box and press the button again."
        )
        raise ValidationError(text, params={"label": label})


def parse_reschedule_form(form: QueryDict, job: Job) -> dict[str, Any]:
    """Parse a job's new due time. Raises ValidationError."""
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
    if job.state in PENDING and "shown_due_at" in form:
        _refuse_unseen_change(label, form.get("shown_due_at", ""), job.due_at.isoformat())
    return {"due_at": due_at}


def parse_priority_and_queue_form(form: QueryDict, job: Job) -> dict[str, Any]:
    """Parse a job's new priority and queue. Raises ValidationError."""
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
    for name, label in (("priority", _("Priority")), ("queue", _("Queue"))):
        if job.state in PENDING and options.get(name) not in (None, getattr(job, name)):
            _refuse_unseen_change(label, str(before[name]), str(getattr(job, name)))
    return options


def _clean_queue_name(typed: str) -> str:
    queue = clean_field(forms.CharField(max_length=QUEUE_LENGTH), clean_input(typed), _("Queue"), "default")
    try:
        return check_queue(queue, "the job")
    except InvalidJob as error:
        raise _invalid_input_error(_("Queue"), typed, str(error), "default") from error


def parse_event_form(form: QueryDict, _job: Job) -> dict[str, Any]:
    """Parse the name and the JSON value of an event. Raises ValidationError."""
    typed = form.get("value", "").strip()
    try:
        name = check_declared_step_name(form.get("name"), "The event's name")
        return {"name": name, "value": encode_event(decode_json(typed or "null"))}
    except InvalidJob as error:
        raise ValidationError(str(error)) from error
    except (RecursionError, ValueError) as error:
        reason = _("It must be JSON, so put a string in straight double quotes.")
        raise _invalid_input_error(_("Value"), typed, reason, '"ana", 7, true') from error
