"""The overview's table of attempts and errors, with a row for each job name and error."""

from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.timezone import localtime
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import link_or_text
from django_backwave.admin.common.table import BUTTONS_COLUMN, COUNT_COLUMN, TEXT_COLUMN, Table
from django_backwave.admin.overview import charts
from django_backwave.admin.overview.permissions import OverviewViewer
from django_backwave.admin.overview.query_options import ExpandableSection
from django_backwave.admin.overview.throughput import format_percent, selected_period
from django_backwave.base.durations import NO_VALUE, format_duration
from django_backwave.core.tally import (
    OTHER,
    RETENTION_MINUTES,
    UNTIMED,
    Span,
    hour_of,
    minute_of,
    percentile,
    start_of_minute,
)
from django_backwave.monitoring.needs_attention import dead_letter_filters, error_label
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.reads import tally
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.queues import BoundedCount

#: The number of rows shown until the user expands the table.
COLLAPSED_ROWS = 10

#: A job counts as slower if its average run time has grown by at least this factor and this many seconds.
SLOWER_FACTOR = 2
SLOWER_SECONDS = 0.1


def build_table(figures: Metrics, viewer: OverviewViewer) -> Table:
    """Build the table: dead letters and slowed-down jobs first, then other failures, then the rest."""
    period = selected_period(figures, viewer.request)
    steps = figures.recent_range(period.steps, period.span)
    now = tally.stats_by_name(steps, using=figures.using)
    before = tally.stats_by_name(
        tally.recent_period(Span.HOUR, 24, hour_of(steps.start) - 1), using=figures.using
    )
    day = tally.failures_by_group(figures.recent_range(24, Span.HOUR), using=figures.using)
    groups = {*day, *figures.dead_by_error, *((name, error) for name in now for error in now[name].errors)}
    groups |= {(name, "") for name in now.keys() - {name for name, error in groups}}

    def urgency(group: Any) -> tuple[Any, ...]:
        dead, tries = len(figures.dead_by_error.get(group, ())), now[group[0]]
        is_slower, failed = _is_slower(tries.work, before[group[0]].work), tries.errors[group[1]]
        return (
            dead > 0 or is_slower,
            failed,
            is_slower,
            dead,
            day.get(group, ()),
            tries.work.seconds,
            str(group),
        )

    part = ExpandableSection(viewer.request, "failures", COLLAPSED_ROWS)
    errors: dict[str, list[str | None]] = {}
    for name, error in sorted(groups, key=urgency, reverse=True)[: part.row_limit]:
        errors.setdefault(name, []).append(error)
    rows = []
    for name, job_errors in errors.items():
        for index, error in enumerate(job_errors):
            title, *cells = _error_cells(name, error, now[name].errors[error or ""], figures, viewer)
            rows.append(
                [title, *(["", ""] if index else _attempt_and_time_cells(now[name], before[name])), *cells]
            )
    return Table(
        _("Attempts and errors by job, since %(time)s")
        % {"time": f"{localtime(start_of_minute(steps.start)):%Y-%m-%d %H:%M}"},
        {
            _("Job and error"): TEXT_COLUMN,
            _("Attempts"): COUNT_COLUMN,
            _("Run time"): COUNT_COLUMN,
            _("With this error"): COUNT_COLUMN,
            _("Last 24 hours"): TEXT_COLUMN,
            _("Since"): TEXT_COLUMN,
            _("Dead letters"): COUNT_COLUMN,
            "": BUTTONS_COLUMN,
        },
        rows,
        _("Nothing has failed in the last 24 hours."),
        part.render_footer(len(groups)),
    )


def _is_slower(now: tally.RunStats, before: tally.RunStats) -> bool:
    if not (now.done and before.done):
        return False
    usual = before.seconds / before.done
    return now.seconds / now.done >= max(usual * SLOWER_FACTOR, usual + SLOWER_SECONDS)


def _attempt_and_time_cells(now: tally.AttemptStats, before: tally.AttemptStats) -> list[str]:
    """Return a job name's attempt and run time cells, each compared with the preceding 24 hours."""
    tries, time, work, earlier = f"{now.count:,}", NO_VALUE, now.work, _("before: %(value)s")
    if now.count and (now.errors or before.errors):
        tries = display.two_lines(tries, _("%(share)s failed") % {"share": _failure_percent(now)})
        if before.count:
            tries = display.two_lines(tries, earlier % {"value": _failure_percent(before)})
    if work.done:
        time = format_duration(work.seconds / work.done)
        if _is_slower(work, before.work):
            time = format_html("{} {}", display.badge(_("slower"), "warn"), time)
        if before.work.done:
            usual = format_duration(before.work.seconds / before.work.done)
            time = display.two_lines(time, earlier % {"value": usual})
        if UNTIMED not in work.buckets:  # hourly tallies have no histogram of run times
            most = format_duration(percentile(work.buckets, 0.95))
            time = display.two_lines(time, _("95 %% under %(time)s") % {"time": most})
    return [tries, time]


def _failure_percent(tries: tally.AttemptStats) -> str:
    return format_percent(tries.errors.total() / tries.count)


def _error_cells(
    name: str, error: str | None, count: int, figures: Metrics, viewer: OverviewViewer
) -> list[Any]:
    is_dead = (name, error) in figures.dead_by_error
    query = dead_letter_filters(name, error) if is_dead else {"job": name}
    url = viewer.url("job", "changelist", query=query)
    title = link_or_text("" if name == OTHER else url, display.wrappable_name(name))
    if not (error or is_dead):
        return [title, "", "", "", "", ""]
    minute = minute_of(figures.at)
    hours, began = tally.failure_history((name, error), minute, using=figures.using) if error else ([], None)
    dead = BoundedCount(value=len(figures.dead_by_error.get((name, error), ())), more=figures.has_more_dead)
    return [
        format_html('{}<span class="bw-below bw-error">{}</span>', title, error_label(error)),
        f"{count:,}",
        charts.sparkline(hours, aria_label=_("%(count)s in total") % {"count": f"{sum(hours):,}"})
        if any(hours)
        else NO_VALUE,
        _failing_since_cell(began, minute),
        link_or_text(url if is_dead else "", dead),
        _bulk_buttons(name, error, viewer) if is_dead or dead.more else "",
    ]


def _failing_since_cell(began: int | None, minute: int) -> str:
    if began is None:
        return NO_VALUE
    if minute - began >= RETENTION_MINUTES[Span.HOUR] - 60:
        return _("over 30 days")
    return display.two_lines(
        format_duration(60 * max(1, minute - began)), display.timestamp(start_of_minute(began))
    )


def _bulk_buttons(name: str, error: str | None, viewer: OverviewViewer) -> str:
    """Return the requeue and discard buttons, if list filters can select exactly this job name and error."""
    if name == OTHER or not (error is None or is_class_name(error)):
        return ""
    offers = (
        ("matching_requeue", _("Requeue all…"), viewer.jobs.has_requeue_permission),
        ("matching_discard", _("Discard all…"), viewer.jobs.has_discard_permission),
    )
    return format_html_join(
        " ",
        '<a class="button" href="{}">{}<span class="bw-aloud"> {}, {}</span></a>',
        (
            (viewer.url("job", page, query=dead_letter_filters(name, error)), label, name, error_label(error))
            for page, label, is_allowed in offers
            if is_allowed(viewer.request)
        ),
    )
