"""The timeline on a job's page: its steps, followed by events that were sent to it but not yet received."""

from contextlib import suppress
from datetime import datetime
from typing import Any

from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common import display
from django_backwave.admin.common.table import COUNT_COLUMN, TEXT_COLUMN, Table
from django_backwave.base.durations import NO_VALUE, format_duration, seconds_between
from django_backwave.client.arguments.display import format_value
from django_backwave.core.states import UNFINISHED
from django_backwave.core.steps import PREFIX, StepKind, kind_from_stored, mask_step_suffix
from django_backwave.features.steps import reads as steps
from django_backwave.features.steps.states import step_state
from django_backwave.features.steps.values import decode_keeping_tags, has_type_tags
from django_backwave.models import Job
from django_backwave.store.reads import lookups


def timeline_table(job: Job, *, now: datetime, secrets: bool, using: str) -> Table | None:
    """Return the table of a job's steps and unreceived events, or None if it has neither.

    Unless ``secrets`` is true (the user may see payloads), the table leaves out what may be private: the
    steps' results and errors, the events' values, the keys of loops' rows, and the suffixes of the steps'
    names.
    """
    marks, events = steps.read_steps_and_events(job.pk, secrets=secrets, using=using)
    if not marks and not events:
        return None
    kinds: dict[str, str] = {
        StepKind.STEP: _("step"),
        StepKind.SLEEP: _("sleep"),
        StepKind.RECEIVE: _("receive"),
        StepKind.EACH: _("loop"),
        StepKind.WAIT_FOR: _("wait for parts"),
    }
    numbers = _displayed_attempt_numbers(job, using)
    rows = [
        (
            (str if secrets else mask_step_suffix)(each.name.removeprefix(PREFIX)),
            kinds.get(kind_from_stored(each.kind), each.kind),
            _render_state(each, goes_on=job.state in UNFINISHED, using=using),
            numbers.get(each.attempt, NO_VALUE) if numbers else each.attempt,
            display.relative_time_and_timestamp(each.begun_at, now),
            _duration_or_deadline(each, now),
            _render_result(each),
        )
        for each in marks
    ]
    unreceived = display.badge(_("not received"), "warn")
    rows += [
        (
            each.name,
            _("event"),
            unreceived,
            NO_VALUE,
            display.relative_time_and_timestamp(each.sent_at, now),
            NO_VALUE,
            _render_json_excerpt(each.text),
        )
        for each in events
    ]
    columns = {
        _("Step"): TEXT_COLUMN,
        _("Kind"): TEXT_COLUMN,
        _("State"): TEXT_COLUMN,
        _("Attempt"): COUNT_COLUMN,
        _("Begun"): TEXT_COLUMN,
    }
    columns |= {_("Took, or until"): TEXT_COLUMN} | ({_("Result"): "bw-result"} if secrets else {})
    return Table(_("Steps"), columns, [row[: len(columns)] for row in rows])


def _displayed_attempt_numbers(job: Job, using: str) -> dict[int, int]:
    """Map the attempt numbers stored with a job's steps to the numbers that users see.

    The two differ if the job was ever claimed without being started. Otherwise the result is empty.
    """
    if not job.unstarted:
        return {}
    ended = lookups.attempt_history(job.pk, secrets=False, using=using)
    return {job.attempt: job.start_number} | {each.number: each.shown_number for each in ended}


def _render_state(mark: Any, *, goes_on: bool, using: str) -> str:
    badge = _step_badge(mark, goes_on=goes_on)
    if parts := steps.summarize_parts(mark, using=using):
        numbers = {"ended": display.format_number(parts.ended), "total": display.format_number(parts.total)}
        text = ngettext(
            "%(ended)s of %(total)s part ended", "%(ended)s of %(total)s parts ended", parts.total
        )
        return display.render_two_lines(badge, text % numbers)
    if (loop := steps.summarize_loop(mark)) is None:
        return badge
    numbers = {"done": display.format_number(loop.done), "total": display.format_number(loop.total)}
    text = ngettext("%(done)s of %(total)s row", "%(done)s of %(total)s rows", loop.total) % numbers
    return display.render_two_lines(badge, text)


def _render_result(mark: Any) -> str:
    if (loop := steps.summarize_loop(mark)) is None:
        return _render_json_excerpt(mark.text)
    if loop.failed_at:
        where = _("Failed at %(row)s") % {"row": loop.failed_at}
    elif loop.last_finished:
        where = _("Finished up to %(row)s") % {"row": loop.last_finished}
    else:
        where = NO_VALUE
    return display.render_two_lines(where, _render_json_excerpt(mark.text)) if mark.failed else where


def _step_badge(mark: Any, *, goes_on: bool) -> str:
    badges = {
        "timed_out": (_("timed out"), "bad"),
        "failed": (_("failed"), "bad"),
        "done": (_("done"), "good"),
        "waiting": (_("waiting"), "active"),
        "unfinished": (_("unfinished"), "quiet"),
    }
    return display.badge(*badges[step_state(mark, failed=mark.failed, goes_on=goes_on)])


def _duration_or_deadline(mark: Any, now: datetime) -> str:
    if mark.done_at is not None:
        return format_duration(max(0.0, seconds_between(mark.begun_at, mark.done_at)))
    return NO_VALUE if mark.until is None else display.relative_time_and_timestamp(mark.until, now)


def _render_json_excerpt(text: str) -> str:
    with suppress(ValueError):  # truncated JSON can't be parsed, and is shown as it is
        text = format_value(decode_keeping_tags(text)) if has_type_tags(text) else text
    return (
        format_html('<code dir="auto">{}</code>', display.truncate(text, steps.EXCERPT_LENGTH))
        if text
        else NO_VALUE
    )
