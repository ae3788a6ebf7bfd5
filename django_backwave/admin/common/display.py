"""Formats values for the admin: badges, timestamps, durations and JSON."""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Any

from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.base.durations import NO_VALUE, format_duration, seconds_between
from django_backwave.base.timestamps import to_project_datetime, to_utc
from django_backwave.client.arguments.display import celery_reprs, format_payload
from django_backwave.client.notes import Progress, Word
from django_backwave.client.stored_secrets import mask_plain_secrets
from django_backwave.core import celery
from django_backwave.core.states import JobState, ReadyPhase
from django_backwave.core.text.user_input import SHORT_ID_LENGTH, TypedName
from django_backwave.models import Job
from django_backwave.models.job import PHASE_LABELS, STATE_LABELS
from django_backwave.monitoring.reads.metrics import STATEMENT_TIMEOUT_SECONDS, Metrics

#: The most characters of an output that a job's page shows.
MAX_SHOWN_CHARACTERS = 100_000

# The colour of each state's badge, as the suffix of a CSS class. Badges also show the state's name, so that
# users don't have to tell the colours apart.
_STATE_COLOURS = {
    JobState.WAITING: "quiet",
    JobState.READY: "info",
    JobState.RUNNING: "active",
    JobState.SUCCEEDED: "good",
    JobState.CANCELLED: "quiet",
    JobState.DEAD_LETTERED: "bad",
    JobState.QUARANTINED: "warn",
}
_PHASE_COLOURS = {ReadyPhase.DUE: "info", ReadyPhase.RETRYING: "warn", ReadyPhase.SCHEDULED: "quiet"}


def badge(text: Any, tone: str) -> SafeString:
    """Render a label as a coloured badge."""
    return format_html('<span class="bw-badge bw-{}">{}</span>', tone, text)


def state_of(job: Job) -> JobState | None:
    """Return a job's state, or None if the column was edited to an invalid number."""
    return JobState(job.state) if job.state in STATE_LABELS else None


def phase_badge(phase: ReadyPhase) -> SafeString:
    """Render a badge that says whether a ready job is due, retrying or scheduled."""
    return badge(PHASE_LABELS[phase], _PHASE_COLOURS[phase])


def state_badge(job: Job, phase: ReadyPhase | None = None, *, bar: bool = False) -> SafeString:
    """Render a job's state as a badge. For a ready job, show its ``phase``: due, retrying or scheduled.

    A running job also shows whether it was asked to stop and, if ``bar`` is true, its progress bar.
    """
    if phase is not None:
        return phase_badge(phase)
    known = state_of(job)
    if known is None:
        return badge(_("unknown state %(number)s") % {"number": job.state}, "bad")
    state = badge(STATE_LABELS[known], _STATE_COLOURS[known])
    if known is not JobState.RUNNING:
        return state
    if job.cancel_requested_at is not None:
        state = render_two_lines(state, badge(_("asked to stop"), "warn"))
    progress = Progress.read(job.progress) if bar else None
    return state if progress is None else render_two_lines(state, progress_bar(progress))


def stored_state_badge(state: int | None) -> SafeString | str:
    """Render a stored state number as a badge, such as the final state of a pruned job."""
    known = JobState(state) if state in STATE_LABELS else None
    return NO_VALUE if known is None else badge(STATE_LABELS[known], _STATE_COLOURS[known])


def progress_bar(progress: Progress) -> SafeString:
    """Render a progress bar with its numbers, or only the count if the total is unknown."""
    if progress.total is None:
        return format_html("{}", _("%(done)s done") % {"done": format_number(progress.done)})
    numbers = _("%(done)s of %(total)s") % {
        "done": format_number(progress.done),
        "total": format_number(progress.total),
    }
    percent = int((progress.share or 0.0) * 100)
    return format_html(
        '<progress class="bw-progress" max="100" value="{}" aria-label="{}">{} %</progress> {}',
        percent,
        _("progress"),
        percent,
        numbers,
    )


def format_number(value: float) -> str:
    """Format a number with thousands separators and without trailing zeros."""
    return f"{value:,.16g}"


def format_average(seconds: float | None) -> str:
    """Format an average duration. A few seconds get a decimal, because "1 s" could hide a doubling."""
    if seconds is not None and 1 <= seconds < 10:
        return _("%(seconds)s s") % {"seconds": f"{seconds:.2g}"}
    return format_duration(seconds)


def tag_badges(tags: Iterable[Word]) -> SafeString:
    """Render a job's tags as badges."""
    return format_html_join(" ", "{}", ((badge(tag, "quiet"),) for tag in tags))


def truncate(text: str, length: int) -> str:
    """Truncate a string to ``length`` characters, including a final ellipsis."""
    return text if len(text) <= length else f"{text[: length - 1]}…"


def render_two_lines(first: Any, second: Any) -> SafeString:
    """Render a line with a second, muted line below it."""
    return format_html('{}<span class="bw-below">{}</span>', first, second)


def short_id(job_id: Any) -> SafeString:
    """Render the last characters of a job id. Ids start with a timestamp, so their beginnings look alike."""
    return format_html('<code title="{}">…{}</code>', job_id, str(job_id)[-SHORT_ID_LENGTH:])


def render_job_name(name: str) -> SafeString:
    """Render the function's name with its module below. Long names wrap at word boundaries."""
    module, _dot, function = name.rpartition(".")
    return format_html(
        '<span class="bw-name">{}</span>', render_two_lines(wrappable_name(function), wrappable_name(module))
    )


def wrappable_name(name: str) -> SafeString:
    """Render a name that can wrap after dots and underscores."""
    parts = name.replace("_", "_\n").replace(".", ".\n").split("\n")
    return format_html_join(mark_safe("<wbr>"), "{}", ((part,) for part in parts))


def timestamp(value: datetime | None) -> SafeString | str:
    """Render a timestamp to the second, in the current time zone."""
    if value is None:
        return NO_VALUE
    local = _to_local_time(value)
    return format_html(
        '<time datetime="{}">{}</time>',
        to_utc(value).isoformat(timespec="milliseconds"),
        f"{local:%Y-%m-%d %H:%M:%S}",
    )


def time_of_day(value: datetime) -> SafeString:
    """Render the time of day to the millisecond, in the current time zone."""
    shown = _to_local_time(value).time().isoformat("milliseconds")
    return format_html(
        '<time datetime="{}">{}</time>', to_utc(value).isoformat(timespec="milliseconds"), shown
    )


def _to_local_time(value: datetime) -> datetime:
    """Convert to the current time zone, unless the result would be outside the range of datetime."""
    try:
        return timezone.localtime(value) if timezone.is_aware(value) else value
    except OverflowError:
        return value


def datetime_input_value(value: datetime) -> str:
    """Format a timestamp for an <input type="datetime-local">, in the current time zone."""
    local = _to_local_time(value)
    return f"{local:%Y-%m-%dT%H:%M:%S}"


def relative_time(value: datetime, now: datetime) -> str:
    """Return a relative time, such as "in 5 min" or "2 h ago"."""
    seconds = seconds_between(now, value)
    if seconds > 0:
        return _("in %(duration)s") % {"duration": format_duration(seconds)}
    return _("%(duration)s ago") % {"duration": format_duration(-seconds)}


def timestamp_with_relative_time(value: datetime | None, now: datetime) -> SafeString | str:
    """Render a timestamp followed by its relative time."""
    if value is None:
        return NO_VALUE
    return format_html('{} <span class="bw-quiet">{}</span>', timestamp(value), relative_time(value, now))


def relative_time_with_tooltip(value: datetime, now: datetime) -> SafeString:
    """Render a relative time, with the timestamp as its tooltip."""
    at = to_utc(value).isoformat(timespec="milliseconds")
    shown = f"{_to_local_time(value):%Y-%m-%d %H:%M:%S}"
    return format_html('<time datetime="{}" title="{}">{}</time>', at, shown, relative_time(value, now))


def localize_timestamps(text: str) -> str:
    """Convert the UTC timestamps in a ``why()`` message to the current time zone."""

    def localize(found: re.Match[str]) -> str:
        with suppress(ValueError, OverflowError):  # the match may be part of a name, and not a valid date
            local = _to_local_time(to_project_datetime(datetime.fromisoformat(f"{found[1]}Z")))
            return f"{local:%Y-%m-%d %H:%M:%S}"
        return found[0]

    return re.sub(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC", localize, text)


def relative_time_and_timestamp(value: datetime, now: datetime) -> SafeString:
    """Render a relative time, with the timestamp below it."""
    return render_two_lines(relative_time(value, now), timestamp(value))


def format_failures(job: Job) -> str:
    """Return a job's failures, such as "2 of 10". A Celery task's maximum is unknown, so it is omitted."""
    if job.schema == celery.SCHEMA:
        return str(job.failures)
    return _("%(failures)d of %(most)d") % {"failures": job.failures, "most": job.max_attempts}


def format_failures_short(job: Job) -> str:
    """Return a job's failures for a list, such as "2/10 failed"; empty if it has none."""
    if not job.failures:
        return ""
    # A Celery task's maximum is its max_retries, which is not stored in the row.
    text = _("%(failures)d failed") if job.schema == celery.SCHEMA else _("%(failures)d/%(most)d failed")
    return text % {"failures": job.failures, "most": job.max_attempts}


def describe_backoff(job: Job) -> str:
    """Describe a job's backoff settings."""
    return _("%(base)s, doubled after each failure up to %(cap)s") % {
        "base": format_duration(job.backoff_base),
        "cap": format_duration(job.backoff_cap),
    }


def json_block(value: Any) -> SafeString:
    """Render a value as indented JSON."""
    return _utf8_safe_text_block(json.dumps(value, indent=2, ensure_ascii=False))


def shortened_json_block(value: Any) -> SafeString:
    """Render the first ``MAX_SHOWN_CHARACTERS`` of a value as indented JSON, and say if there is more."""
    text = ""
    # Encode piece by piece, because indentation can make a deeply nested value a hundred times as long.
    for piece in json.JSONEncoder(indent=2, ensure_ascii=False).iterencode(value):
        text += piece
        if len(text) > MAX_SHOWN_CHARACTERS:
            note = _("Only the first %(count)d characters are shown.") % {"count": MAX_SHOWN_CHARACTERS}
            return format_html("{}<p>{}</p>", _utf8_safe_text_block(text[:MAX_SHOWN_CHARACTERS]), note)
    return _utf8_safe_text_block(text)


def render_call(name: str, stored: Any, *, is_celery: bool = False) -> SafeString:
    """Render a payload as a call of its handler, with the stored JSON in a collapsed section."""
    stored = mask_plain_secrets(name, stored)
    if (call := format_payload(name, stored, is_celery=is_celery)) is None:
        return json_block(stored)
    text, reprs = _utf8_safe_text_block(call), celery_reprs(stored) if is_celery else None
    if reprs and not _has_no_masked_arguments(stored["kwargs"].get("message"), *reprs):
        return text
    return format_html("{}<details><summary>JSON</summary>{}</details>", text, json_block(stored))


def _has_no_masked_arguments(message: Any, args: str, kwargs: str) -> bool:
    """Whether a Celery task's sender is known to have left all arguments visible.

    A sender can hide secret arguments with ``argsrepr`` or ``kwargsrepr``. The raw message would reveal them.
    """
    try:
        from django_backwave.contrib.celery.argument_reprs import are_default_reprs

        return are_default_reprs(json.loads(message)["body"], args, kwargs)
    except ImportError, LookupError, TypeError, ValueError:  # Celery is missing, or the message is invalid
        return False


def _utf8_safe_text_block(text: str) -> SafeString:
    return text_block(text.encode(errors="backslashreplace").decode())  # UTF-8 can't encode a lone surrogate


def text_block(text: str) -> SafeString:
    """Render preformatted text in a scrollable box that can take keyboard focus."""
    return format_html('<pre class="bw-pre" tabindex="0">{}</pre>', text)


def hidden_placeholder(permission: str) -> SafeString:
    """Return the placeholder for a value that the user may not see."""
    text = _("hidden: needs the permission %(permission)s") % {"permission": permission}
    return format_html('<span class="bw-hidden">{}</span>', text)


def render_name_list(values: Iterable[str], *, most: int = 5) -> SafeString | str:
    """Render the first ``most`` names, followed by "and N more"."""
    names = list(values)
    shown = format_html_join(", ", "<code>{}</code>", ((name,) for name in names[:most]))
    rest = len(names) - most
    if rest <= 0:
        return shown or NO_VALUE
    return format_html("{} {}", shown, and_n_more_text(rest))


def and_n_more_text(count: int) -> str:
    """Return "and N more", or an empty string if the count is not positive."""
    return ngettext("and %(count)d more", "and %(count)d more", count) % {"count": count} if count > 0 else ""


def unknown_name_warning(name: TypedName) -> str:
    """Return the warning about an unknown name, with the closest known name if there is one."""
    if name.nearest is None:
        return _("“%(name)s” is not a known name. Check the spelling.") % {"name": name.text}
    text = _("“%(name)s” is not a known name. Did you mean “%(nearest)s”?")
    return text % {"name": name.text, "nearest": name.nearest}


def render_name_and_queue(job: Job) -> SafeString:
    """Render a job's name with its queue below, so that lists need no separate column for the queue."""
    return render_two_lines(render_job_name(job.name), _("queue %(queue)s") % {"queue": job.queue})


def missing_metrics_message(metrics: Metrics) -> str:
    """Return the message that explains why a database's metrics are missing."""
    if metrics.timed_out:
        text = _(
            "The database %(database)s did not answer within %(seconds)g seconds. "
            "Shown is what came before that."
        )
    else:
        text = _("A read of the database %(database)s failed. Run manage.py backwave_doctor for the cause.")
    return text % {"database": metrics.using, "seconds": STATEMENT_TIMEOUT_SECONDS}
