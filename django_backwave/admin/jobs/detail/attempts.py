"""The section of a job's detail page that shows its attempts, each with its error and its log."""

import re
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from django.utils.html import escape, format_html
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _

from django_backwave import conf
from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.base.durations import format_duration, seconds_between
from django_backwave.base.timestamps import to_project_datetime
from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.outcome import SHUTDOWN_MESSAGES
from django_backwave.core.states import FAILURES, AttemptOutcome, JobState
from django_backwave.features.logs import reads, text
from django_backwave.models import Attempt, Job
from django_backwave.store.reads import lookups

#: How often the browser refreshes a job's latest attempt while the job is running or about to start.
FAST_POLL_SECONDS = 2

#: How often the browser refreshes a job's latest attempt while the job is waiting.
SLOW_POLL_SECONDS = 10

_LOG_LEVEL_COLOURS = {"WARNING": "warn", "ERROR": "bad", "CRITICAL": "bad"}


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptDisplay:
    """One attempt, ready for the template. ``no_log`` explains why the attempt has no log."""

    number: int
    badge: SafeString
    facts: list[tuple[str, Any]]
    error_class: str = ""
    message: Any = ""
    traceback: Any = ""
    log: Any = ""
    no_log: Any = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptsSection:
    """A job's attempts, ready for the template.

    The browser refreshes the ``latest`` attempt at an interval of ``every`` seconds, or never if that is
    None. ``stage`` is the job's state and attempt number; when it changes, the whole page is renewed.
    """

    latest: AttemptDisplay | None
    earlier: list[AttemptDisplay]
    stage: str
    every: int | None


def load_attempts(
    job: Job, *, now: datetime, secrets: bool, using: str, limit: int = KEPT_ATTEMPTS
) -> AttemptsSection:
    """Load a job's newest attempts for display.

    Error messages, tracebacks and logs are read only if ``secrets`` is true (the user may see payloads).
    """
    history = {
        each.number: each
        for each in lookups.attempt_history(job.pk, secrets=secrets, most=limit, using=using)
    }
    parts = {number: _display_ended_attempt(each, now, secrets=secrets) for number, each in history.items()}
    if display.state_of(job) is JobState.RUNNING:
        parts.setdefault(job.attempt, _display_running_attempt(job, now))
    logs = (
        {each.attempt: each.text for each in reads.newest_logs(job.pk, most=limit, using=using)}
        if secrets
        else {}
    )
    shown = [
        replace(parts[number], log=render_log(logs[number])) if number in logs else parts[number]
        for number in sorted(parts, reverse=True)
    ]
    if shown and not shown[0].log:
        ended = history.get(max(parts))
        shown[0] = replace(shown[0], no_log=_explain_missing_log(ended, secrets=secrets))
    stage = f"{job.state} {job.attempt}"
    return AttemptsSection(
        latest=next(iter(shown), None), earlier=shown[1:], stage=stage, every=_page_refresh_seconds(job, now)
    )


def render_log(log: str) -> SafeString:
    """Render a log in a box, with its times in the current time zone."""

    def format_prefix(found: Any) -> str:
        at = display.time_of_day(to_project_datetime(datetime.fromisoformat(found[1])))
        return f'{at} <span class="bw-level bw-{_LOG_LEVEL_COLOURS.get(found[2], "plain")}">{found[2]}</span>'

    marked = mark_safe(text.RECORD_START.sub(format_prefix, escape(log)))  # noqa: S308 - the log is escaped first
    return format_html('<pre class="bw-pre bw-log" tabindex="0">{}</pre>', marked)


def _explain_missing_log(ended: Attempt | None, *, secrets: bool) -> Any:
    kept = conf.log_storage_mode()
    has_succeeded = ended is not None and ended.outcome == AttemptOutcome.SUCCEEDED
    if (ended is not None and not ended.started_at) or (has_succeeded and kept == "off"):
        return ""
    if kept == "off":
        return _('Logs are not stored. Set BACKWAVE["LOGS"] to "failed" to see here what a job has logged.')
    if not secrets:
        return format_html("{}: {}", _("Log"), display.hidden_placeholder(VIEW_PAYLOAD))
    if has_succeeded and kept == "failed":
        return _('The log of a success is not kept, because BACKWAVE["LOGS"] is "failed".')
    if ended is None:
        return _("No log lines yet.")
    return _("No log lines. Those below the level of your loggers are not stored, and nor is print().")


def _page_refresh_seconds(job: Job, now: datetime) -> int | None:
    if conf.log_storage_mode() == "off":
        return None
    # Keep refreshing for a few seconds after the job ends, because its last log lines are written after that.
    if job.finished_at is not None:
        return (
            FAST_POLL_SECONDS if 0 <= seconds_between(job.finished_at, now) < 2 * FAST_POLL_SECONDS else None
        )
    is_near = (
        display.state_of(job) is JobState.RUNNING or abs(seconds_between(now, job.due_at)) < SLOW_POLL_SECONDS
    )
    return FAST_POLL_SECONDS if is_near else SLOW_POLL_SECONDS


def _display_running_attempt(job: Job, now: datetime) -> AttemptDisplay:
    facts = (
        [(_("Started"), display.timestamp_with_relative_time(job.started_at, now))] if job.started_at else []
    )
    return AttemptDisplay(number=job.start_number, badge=display.state_badge(job), facts=facts)


def _display_ended_attempt(attempt: Attempt, now: datetime, *, secrets: bool) -> AttemptDisplay:
    outcome = attempt.outcome
    tone = "bad" if outcome in FAILURES else "quiet"
    if outcome == AttemptOutcome.SUCCEEDED:
        tone = "good"
    facts: list[tuple[str, Any]] = [
        (_("Started"), display.timestamp(attempt.started_at)),
        (_("Ended"), display.timestamp_with_relative_time(attempt.finished_at, now)),
    ]
    if attempt.started_at:
        ran = seconds_between(attempt.started_at, attempt.finished_at)
        facts.append((_("Ran for"), format_duration(ran)))
    facts.append((_("Worker"), attempt.worker))
    traceback = shorten_traceback(attempt.traceback, message=attempt.message) if secrets else ""
    return AttemptDisplay(
        number=attempt.shown_number,
        badge=display.badge(attempt.get_outcome_display(), tone),
        facts=facts,
        error_class=attempt.error_class and vars(attempt)["error_path"],
        message=_render_error_message(attempt, secrets=secrets),
        traceback=traceback and display.text_block(traceback),
    )


def _render_error_message(attempt: Attempt, *, secrets: bool) -> Any:
    if secrets and not attempt.error_class and attempt.message in SHUTDOWN_MESSAGES:
        return _("A shutdown of its worker interrupted this attempt.")
    if not attempt.error_class and attempt.outcome != AttemptOutcome.UNROUTABLE:
        return ""
    if not secrets:
        return display.hidden_placeholder(VIEW_PAYLOAD)
    return attempt.message and display.text_block(attempt.message)


#: Matches one traceback frame in BackWave's or Celery's code, with its source lines. It allows for the "|"
#: that starts each line in the traceback of an exception group.
_INTERNAL_FRAME = re.compile(
    r'^(?P<bar>(?: +\| )?)  File "[^"\n]*'
    r"(?:django_backwave[/\\](?:worker|features|client|contrib|store|amqp|testing)|-packages[/\\]celery)"
    r'[/\\][^"\n]*", line .*\n(?:(?P=bar)    .*\n)*',
    re.MULTILINE,
)


def shorten_traceback(traceback: str, *, message: str) -> str:
    """Remove BackWave's and Celery's frames from a traceback, and the error message from its last line.

    If the traceback has no other frames, all frames are kept.
    """
    app_frames = _INTERNAL_FRAME.sub("", traceback)
    text = app_frames if '  File "' in app_frames else traceback
    return text.removesuffix(f": {message}\n") if message else text
