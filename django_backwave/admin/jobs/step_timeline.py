"""The timeline on a job's page: its steps, and then the events that it has not received."""

from contextlib import suppress
from datetime import datetime
from typing import Any

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.table import COUNT, TEXT, Table
from django_backwave.base.durations import NOTHING, duration, seconds_between
from django_backwave.client.arguments.display import value_text
from django_backwave.core.states import UNFINISHED
from django_backwave.core.steps import PREFIX, Kind, kind_of, without_suffix
from django_backwave.features.steps import reads as steps
from django_backwave.features.steps.states import state_of
from django_backwave.features.steps.values import is_typed, with_tags
from django_backwave.models import Job
from django_backwave.store.reads import lookups


def timeline(job: Job, *, now: datetime, secrets: bool, using: str) -> Table | None:
    """Return the table, or None if it has no rows. Suffixes, results, errors and values need ``secrets``."""
    marks, events = steps.timeline(job.pk, secrets=secrets, using=using)
    if not marks and not events:
        return None
    kinds: dict[str, str] = {Kind.STEP: _("step"), Kind.SLEEP: _("sleep"), Kind.RECEIVE: _("receive")}
    numbers = _start_numbers(job, using)
    rows = [
        (
            (str if secrets else without_suffix)(each.name.removeprefix(PREFIX)),
            kinds.get(kind_of(each.kind), each.kind),
            _state(each, goes_on=job.state in UNFINISHED),
            numbers.get(each.attempt, NOTHING) if numbers else each.attempt,
            display.when(each.begun_at, now),
            _end(each, now),
            _text(each.text),
        )
        for each in marks
    ]
    unreceived = display.badge(_("not received"), "warn")
    rows += [
        (
            each.name,
            _("event"),
            unreceived,
            NOTHING,
            display.when(each.sent_at, now),
            NOTHING,
            _text(each.text),
        )
        for each in events
    ]
    columns = {_("Step"): TEXT, _("Kind"): TEXT, _("State"): TEXT, _("Attempt"): COUNT, _("Begun"): TEXT}
    columns |= {_("Took, or until"): TEXT} | ({_("Result"): "bw-result"} if secrets else {})
    return Table(_("Steps"), columns, [row[: len(columns)] for row in rows])


def _start_numbers(job: Job, using: str) -> dict[int, int]:
    """Map internal attempt numbers, which marks store, to displayed ones. Empty if they are the same."""
    if not job.unstarted:
        return {}
    ended = lookups.history(job.pk, secrets=False, using=using)
    return {job.attempt: job.start_number} | {each.number: each.shown_number for each in ended}


def _state(mark: Any, *, goes_on: bool) -> str:
    badges = {
        "timed_out": (_("timed out"), "bad"),
        "failed": (_("failed"), "bad"),
        "done": (_("done"), "good"),
        "waiting": (_("waiting"), "active"),
        "unfinished": (_("unfinished"), "quiet"),
    }
    return display.badge(*badges[state_of(mark, failed=mark.failed, goes_on=goes_on)])


def _end(mark: Any, now: datetime) -> str:
    if mark.done_at is not None:
        return duration(max(0.0, seconds_between(mark.begun_at, mark.done_at)))
    return NOTHING if mark.until is None else display.when(mark.until, now)


def _text(text: str) -> str:
    with suppress(ValueError):  # truncated JSON can't be parsed, and is shown as it is
        text = value_text(with_tags(text)) if is_typed(text) else text
    return format_html('<code dir="auto">{}</code>', display.cut(text, steps.SHOWN)) if text else NOTHING
