"""The overview's four charts over time: successes, failures, run time, and the wait for a worker."""

from collections.abc import Iterator
from datetime import datetime
from itertools import groupby
from typing import Any

from django.http import HttpRequest
from django.utils import dateformat, timezone
from django.utils.html import format_html_join
from django.utils.translation import gettext as _

from django_backwave.admin.common.display import format_average
from django_backwave.admin.overview import charts
from django_backwave.admin.overview.query_options import charts_url, url_with_parameter
from django_backwave.admin.overview.selection import PERIODS, ChartPeriod, Selection, local_day
from django_backwave.core.tally import Span, start_of_minute
from django_backwave.store.reads import tally
from django_backwave.store.reads.tally import Totals


def charts_context(
    request: HttpRequest, selection: Selection, last_hour: list[Totals], *, using: str
) -> dict[str, Any]:
    """Return the template context for the charts, and for the table that has the same numbers."""
    period, is_filtered = selection.period, selection.scope != tally.ALL_ATTEMPTS
    if period is PERIODS["hour"] and not is_filtered:
        series = last_hour
    else:
        series = tally.totals_over_time(selection.time_range, selection.scope, using=using)
    totals_by_start = dict(zip(selection.time_range, series, strict=True))
    if period.by_day:
        totals_by_start = _sum_by_day(totals_by_start)
    bars = list(totals_by_start.values())
    axis = _time_axis([timezone.localtime(start_of_minute(start)) for start in totals_by_start], period)
    # One job's charts are what the user came for, so a change of period stays with them.
    anchor = "#bw-work" if is_filtered else ""
    return {
        "selection": selection,
        "periods": [
            (each, url_with_parameter(request, "span", key) + anchor)
            for key, each in selection.periods.items()
        ],
        "all_jobs_url": charts_url(request) if is_filtered else "",
        "charts": [*_count_charts(bars, axis, period), *_duration_charts(bars, axis)],
        "rows": _render_table_rows(bars, axis),
    }


def _sum_by_day(totals_by_hour: dict[int, Totals]) -> dict[int, Totals]:
    days = [list(hours) for _day, hours in groupby(totals_by_hour, key=local_day)]
    return {hours[0]: Totals.sum(totals_by_hour[hour] for hour in hours) for hours in days}


def _time_axis(starts: list[datetime], period: ChartPeriod) -> charts.TimeAxis:
    def position(at: datetime) -> int:
        if period.by_day:
            return (at.date() - starts[0].date()).days
        return at.minute if period.span is Span.MINUTE else at.hour

    return charts.TimeAxis(
        labels=[dateformat.format(at, period.step_format) for at in starts],
        ticks={
            index: dateformat.format(at, period.tick_format)
            for index, at in enumerate(starts)
            if position(at) % period.tick_every == 0
        },
    )


def _count_charts(
    bars: list[Totals], axis: charts.TimeAxis, period: ChartPeriod
) -> Iterator[tuple[str, str, str]]:
    """Yield the title, summary and SVG for successes and failures. One scale would hide a few failures."""
    if period.by_day:
        done_title, failed_title = _("Jobs per day"), _("Failed attempts per day")
    elif period.span is Span.HOUR:
        done_title, failed_title = _("Jobs per hour"), _("Failed attempts per hour")
    else:
        done_title, failed_title = _("Jobs per minute"), _("Failed attempts per minute")
    for title, counts, tone in (
        (done_title, [bar.done for bar in bars], "done"),
        (failed_title, [bar.failed for bar in bars], "bad"),
    ):
        summary = _("%(count)s in total") % {"count": f"{sum(counts):,}"}
        yield title, summary, charts.count_chart(counts, axis, tone=tone, aria_label=f"{title}: {summary}")


def _duration_charts(bars: list[Totals], axis: charts.TimeAxis) -> Iterator[tuple[str, str, str]]:
    """Yield the title, summary and SVG for the run time and the wait."""
    total = Totals.sum(bars)
    for title, means, overall in (
        (_("Run time"), [bar.mean_run_time for bar in bars], total.mean_run_time),
        (_("Wait for a worker"), [bar.mean_wait for bar in bars], total.mean_wait),
    ):
        if overall is None:
            summary = _("no successful attempts")
        else:
            summary = _("%(time)s on average for successful attempts") % {"time": format_average(overall)}
        yield title, summary, charts.duration_chart(means, axis, aria_label=f"{title}: {summary}")


def _render_table_rows(bars: list[Totals], axis: charts.TimeAxis) -> str:
    return format_html_join(
        "",
        '<tr><th scope="row">{}</th><td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>',
        (
            (label, bar.done, bar.failed, format_average(bar.mean_run_time), format_average(bar.mean_wait))
            for label, bar in zip(axis.labels, bars, strict=True)
        ),
    )
