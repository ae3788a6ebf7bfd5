"""The overview's table of attempts and errors, with a row for each job name, and its errors below it."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.timezone import localtime
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import link_or_text
from django_backwave.admin.common.table import BUTTONS_COLUMN, COUNT_COLUMN, TEXT_COLUMN, DetailRow, Table
from django_backwave.admin.overview import charts
from django_backwave.admin.overview.permissions import OverviewViewer
from django_backwave.admin.overview.query_options import ExpandableSection, charts_link
from django_backwave.admin.overview.selection import PERIODS, Selection
from django_backwave.admin.overview.tiles import format_percent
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

#: The number of errors, and of jobs without errors, shown until the user expands the table.
COLLAPSED_ROWS = 10

#: The most tally rows that are grouped for 30 days of all jobs. That is about a week of 500 busy job names.
MAX_TALLY_ROWS = 100_000

#: A job counts as slower if its average run time has grown by at least this factor and this many seconds.
SLOWER_FACTOR = 2
SLOWER_SECONDS = 0.1


def build_error_table(metrics: Metrics, viewer: OverviewViewer, selection: Selection) -> Table:
    """Build the table of the selected job names and their errors, with the most urgent first.

    Earlier hours and dead letters are not counted by queue, so the table of a queue leaves them out.
    """
    time_range = _affordable_time_range(selection, metrics)
    scope, all_queues = selection.scope, selection.queue is None
    current = tally.stats_by_name(time_range, scope, using=metrics.using)
    previous: Mapping[str, tally.AttemptStats] = defaultdict(tally.AttemptStats)
    columns = {_("Job and error"): TEXT_COLUMN, _("Attempts"): COUNT_COLUMN, _("Run time"): COUNT_COLUMN}
    note = _("Run time is the average of the successful attempts.")
    if all_queues:
        day_before = tally.recent_period(Span.HOUR, 24, hour_of(time_range.start) - 1)
        previous = tally.stats_by_name(day_before, scope, using=metrics.using)
        columns |= {
            _("Last 24 hours"): TEXT_COLUMN,
            _("Since"): TEXT_COLUMN,
            _("Dead letters"): COUNT_COLUMN,
            "": BUTTONS_COLUMN,
        }
        note += " " + _("“Before” covers up to 24 hours before this period.")
    if time_range != selection.time_range:
        note += " " + _(
            "With this many job names, the table covers 24 hours. Open a job's charts for 30 days."
        )
    groups = _groups_by_urgency(current, previous, scope, metrics)
    section = ExpandableSection(viewer.request, "failures", COLLAPSED_ROWS)
    errors: dict[str, list[str | None]] = {}
    for name, error in groups[: section.row_limit]:
        errors.setdefault(name, []).append(error)
    rows = []
    for name, job_errors in errors.items():
        # The name leads to the jobs of its most urgent error.
        query = _job_list_filters(name, job_errors[0], metrics) if all_queues else {"job": name}
        cells = [
            _job_title(name, query, viewer),
            *_attempts_and_run_time_cells(current[name], previous[name]),
        ]
        rows.append(cells + [""] * (len(columns) - len(cells)))
        for error in job_errors:
            count = current[name].errors[error or ""]
            if all_queues and (error or (name, error) in metrics.dead_by_error):
                rows.append(DetailRow(_error_cells(name, error, count, metrics, viewer)))
            elif error:
                rows.append(DetailRow([_error_title(error), f"{count:,}", ""]))
    empty = (
        _("Nothing has failed in the last 24 hours.")
        if all_queues
        else _("No matching attempt succeeded or failed in the last hour.")
    )
    title = _table_title(selection, time_range)
    return Table(title, columns, rows, empty, section.render_footer(len(groups)), note=note)


def _affordable_time_range(selection: Selection, metrics: Metrics) -> range:
    """Return the selected time range, or the last 24 hours if grouping a month would take seconds."""
    is_too_large = (
        selection.period is PERIODS["month"]
        and selection.job is None
        and tally.has_more_rows_than(MAX_TALLY_ROWS, selection.time_range, using=metrics.using)
    )
    return metrics.recent_range(24, Span.HOUR) if is_too_large else selection.time_range


def _table_title(selection: Selection, time_range: range) -> str:
    since = f"{localtime(start_of_minute(time_range.start)):%Y-%m-%d %H:%M}"
    title = _("Attempts and errors by job, since %(time)s") % {"time": since}
    return f"{title}: {selection.label}" if selection.label else title


def _groups_by_urgency(
    current: Mapping[str, tally.AttemptStats],
    previous: Mapping[str, tally.AttemptStats],
    scope: tally.Scope,
    metrics: Metrics,
) -> list[tuple[str, str | None]]:
    """Return each (job name, error) in the scope. A job without errors is listed once, with an empty error.

    Jobs that have dead letters or have become slower come first, then other failing jobs, then the rest.
    """
    groups: set[tuple[str, str | None]] = {
        (name, error) for name in current for error in current[name].errors
    }
    failures_last_day = {}
    if scope.queue is None:
        failures_last_day = tally.failures_by_group(metrics.recent_range(24, Span.HOUR), using=metrics.using)
        earlier = (*failures_last_day, *metrics.dead_by_error)
        groups |= {(name, error) for name, error in earlier if scope.names is None or name in scope.names}
    groups |= {(name, "") for name in current.keys() - {name for name, error in groups}}

    def urgency(group: Any) -> tuple[Any, ...]:
        dead, attempts = len(metrics.dead_by_error.get(group, ())), current[group[0]]
        is_slower, failed = (
            _has_run_time_increased(attempts.work, previous[group[0]].work),
            attempts.errors[group[1]],
        )
        return (
            dead > 0 or is_slower,
            failed,
            is_slower,
            dead,
            failures_last_day.get(group, ()),
            attempts.work.seconds,
            str(group),
        )

    return sorted(groups, key=urgency, reverse=True)


def _job_list_filters(name: str, error: str | None, metrics: Metrics) -> Mapping[str, str]:
    """Return the filters for an error's dead letters, or if it has none for all jobs with this name."""
    return dead_letter_filters(name, error) if (name, error) in metrics.dead_by_error else {"job": name}


def _job_title(name: str, query: Mapping[str, str], viewer: OverviewViewer) -> str:
    url = "" if name == OTHER else viewer.url("job", "changelist", query=query)
    title = link_or_text(url, display.wrappable_name(name))
    return format_html("{} {}", title, charts_link(viewer.request, "job", name))


def _error_title(error: str | None) -> str:
    return format_html('<span class="bw-error">{}</span>', display.wrappable_name(error_label(error)))


def _has_run_time_increased(current: tally.RunStats, previous: tally.RunStats) -> bool:
    if not (current.done and previous.done):
        return False
    usual = previous.seconds / previous.done
    return current.seconds / current.done >= max(usual * SLOWER_FACTOR, usual + SLOWER_SECONDS)


def _attempts_and_run_time_cells(current: tally.AttemptStats, previous: tally.AttemptStats) -> list[str]:
    """Return a job name's attempt and run time cells, each compared with the preceding 24 hours."""
    attempts, time, work, earlier = f"{current.count:,}", NO_VALUE, current.work, _("before: %(value)s")
    if current.count and (current.errors or previous.errors):
        attempts = display.render_two_lines(
            attempts, _("%(share)s failed") % {"share": _failure_percent(current)}
        )
        if previous.count:
            attempts = display.render_two_lines(attempts, earlier % {"value": _failure_percent(previous)})
    if work.done:
        time = display.format_average(work.seconds / work.done)
        if _has_run_time_increased(work, previous.work):
            time = format_html("{} {}", display.badge(_("slower"), "warn"), time)
        if previous.work.done:
            usual = display.format_average(previous.work.seconds / previous.work.done)
            time = display.render_two_lines(time, earlier % {"value": usual})
        if UNTIMED not in work.buckets:  # hourly tallies have no histogram of run times
            p95 = format_duration(percentile(work.buckets, 0.95))
            time = display.render_two_lines(time, _("95 %% under %(time)s") % {"time": p95})
    return [attempts, time]


def _failure_percent(attempts: tally.AttemptStats) -> str:
    return format_percent(attempts.errors.total() / attempts.count)


def _error_cells(
    name: str, error: str | None, count: int, metrics: Metrics, viewer: OverviewViewer
) -> list[Any]:
    is_dead = (name, error) in metrics.dead_by_error
    url = viewer.url("job", "changelist", query=_job_list_filters(name, error, metrics))
    minute = minute_of(metrics.at)
    hours, first_failure_minute = (
        tally.failure_history((name, error), minute, using=metrics.using) if error else ([], None)
    )
    dead = BoundedCount(
        value=len(metrics.dead_by_error.get((name, error), ())), more=metrics.has_more_dead_letters
    )
    return [
        link_or_text("" if name == OTHER else url, _error_title(error)),
        f"{count:,}",
        "",
        charts.sparkline(hours, aria_label=_("%(count)s in total") % {"count": f"{sum(hours):,}"})
        if any(hours)
        else NO_VALUE,
        _failing_since_cell(first_failure_minute, minute),
        link_or_text(url if is_dead else "", dead),
        _requeue_and_discard_buttons(name, error, viewer) if is_dead or dead.more else "",
    ]


def _failing_since_cell(first_failure_minute: int | None, current_minute: int) -> str:
    if first_failure_minute is None:
        return NO_VALUE
    if current_minute - first_failure_minute >= RETENTION_MINUTES[Span.HOUR] - 60:
        return _("over 30 days")
    return display.render_two_lines(
        format_duration(60 * max(1, current_minute - first_failure_minute)),
        display.timestamp(start_of_minute(first_failure_minute)),
    )


def _requeue_and_discard_buttons(name: str, error: str | None, viewer: OverviewViewer) -> str:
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
