"""The overview's five summary tiles and its throughput charts."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils import dateformat, timezone
from django.utils.html import format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.admin.overview import charts
from django_backwave.admin.overview.query_options import url_with_parameter
from django_backwave.base.durations import NO_VALUE, format_duration
from django_backwave.core.tally import RETENTION_MINUTES, Span, minute_of, start_of_minute
from django_backwave.monitoring.reads.backlog import Backlog
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.reads import tally
from django_backwave.store.reads.queues import BoundedCount

#: The counts of succeeded and of failed attempts, per minute or hour.
type SuccessAndFailureCounts = tuple[list[int], list[int]]


class ChartPeriod(NamedTuple):
    """A time range that the charts can show, which consists of ``steps`` minutes or hours.

    The axis is labelled at every multiple of ``tick_every`` minutes or hours. ``tick_format`` formats these
    labels and ``step_format`` the bars' tooltips, both in the syntax of Django's ``date`` filter.
    """

    label: Any
    steps: int
    span: Span
    tick_every: int
    tick_format: str
    step_format: str


PERIODS = {
    "hour": ChartPeriod(gettext_lazy("Last hour"), 60, Span.MINUTE, 15, "H:i", "H:i"),
    "day": ChartPeriod(gettext_lazy("Last 24 hours"), 24, Span.HOUR, 6, "H:i", "D H:i"),
    "week": ChartPeriod(gettext_lazy("Last 7 days"), 7 * 24, Span.HOUR, 24, "D", "D j, H:i"),
}


def available_periods(metrics: Metrics) -> dict[str, ChartPeriod]:
    """Return the time ranges that the user can choose for the charts.

    If a live worker started within the last week, they include "since the newest worker started".
    """
    now = minute_of(metrics.at)
    start = max((minute_of(each.started_at) for each in metrics.workers), default=0)
    if not 0 < now - start <= PERIODS["week"].steps * Span.HOUR:
        return PERIODS
    span = Span.MINUTE if now - start < RETENTION_MINUTES[Span.MINUTE] else Span.HOUR
    # Leave out the minute or hour in which the worker started. It may include failures from before the
    # restart, which would look like failures of the new worker.
    steps = now // span - start // span
    hourly_period = PERIODS["day" if steps <= 24 else "week"]
    base = PERIODS["hour"] if span is Span.MINUTE else hourly_period
    tick_every = 60 if span is Span.MINUTE and steps > 60 else base.tick_every
    label = _("Since the newest worker started")
    return PERIODS | {"start": base._replace(label=label, steps=steps, tick_every=tick_every)}


def selected_period(metrics: Metrics, request: HttpRequest) -> ChartPeriod:
    """Return the period that the user selected for the charts and the error table."""
    return available_periods(metrics).get(request.GET.get("span", "").strip().lower(), PERIODS["hour"])


class SummaryTile(NamedTuple):
    """A summary tile: one large number, with a title and a caption."""

    name: str
    value: str
    below: str
    bad: bool = False


def summary_tiles(
    metrics: Metrics,
    last_hour: SuccessAndFailureCounts,
    backlogs: Mapping[str, Backlog],
    violated_rules: set[str],
) -> list[SummaryTile]:
    """Return the five large numbers at the top of the overview.

    ``violated_rules`` has the ids of violated monitoring rules. Each turns the related tile red.
    """
    done, failed = map(sum, last_hour)
    share = failed / max(1, done + failed)
    age, queue = max(((age, queue) for queue, age in metrics.due_ages.items()), default=(0.0, ""))
    (busy, slots), workers = metrics.slots, len(metrics.workers)
    rest = BoundedCount(more=not metrics.ready_queues.keys() <= backlogs.keys())
    return [
        SummaryTile(
            _("Jobs per minute"),
            format_rate(sum(last_hour[0][-5:]) / (4 + metrics.at.second / 60)),
            _("over the last 5 minutes"),
        ),
        SummaryTile(
            _("Failed attempts, last hour"),
            f"{failed:,}",
            _("%(share)s of all attempts") % {"share": format_percent(share)},
            "failing" in violated_rules,
        ),
        SummaryTile(
            _("Oldest due job"),
            format_duration(age) if queue else NO_VALUE,
            queue,
            bool(queue and violated_rules & {"late", "no-worker", "unserved", "unserved-lane"}),
        ),
        SummaryTile(
            _("Slots in use"),
            _("%(busy)d of %(slots)d") % {"busy": busy, "slots": slots},
            ngettext("%(count)d live worker", "%(count)d live workers", workers) % {"count": workers},
            not workers,
        ),
        SummaryTile(
            _("Due in the next hour"),
            str(sum((each.soon for each in backlogs.values()), rest)),
            _("due now: %(count)s") % {"count": sum((each.due for each in backlogs.values()), rest)},
        ),
    ]


def format_rate(value: float) -> str:
    """Format a number, with decimals only if it is below 10."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def format_percent(share: float) -> str:
    """Format a fraction as a percentage. A value above zero is never shown as 0 %."""
    return "< 0.1 %" if 0 < share < 0.001 else f"{format_rate(round(share * 100, 1))} %"


def charts_context(
    metrics: Metrics, last_hour: SuccessAndFailureCounts, request: HttpRequest
) -> dict[str, Any]:
    """Return the template context for the charts of succeeded and of failed attempts.

    The two are separate charts, because on a shared scale a few failures would be too small to see.
    """
    period = selected_period(metrics, request)
    steps, by_minute = metrics.recent_range(period.steps, period.span), period.span is Span.MINUTE
    series = last_hour if period is PERIODS["hour"] else tally.counts_over_time(steps, using=metrics.using)
    times = [timezone.localtime(start_of_minute(step)) for step in steps]
    labels = [dateformat.format(at, period.step_format) for at in times]
    ticks = {
        number: dateformat.format(at, period.tick_format)
        for number, at in enumerate(times)
        if (at.minute if by_minute else at.hour) % period.tick_every == 0
    }
    titles = (
        (_("Jobs per minute"), _("Failed attempts per minute"))
        if by_minute
        else (_("Jobs per hour"), _("Failed attempts per hour"))
    )
    drawn = []
    for title, values, tone in zip(titles, series, ("done", "bad"), strict=True):
        total = _("%(count)s in total") % {"count": f"{sum(values):,}"}
        drawn.append(
            (title, total, charts.bar_chart(values, labels, ticks, tone=tone, aria_label=f"{title}: {total}"))
        )
    rows = format_html_join(
        "", '<tr><th scope="row">{}</th><td>{}</td><td>{}</td></tr>', zip(labels, *series, strict=True)
    )
    choices = [
        (each, url_with_parameter(request, "span", key)) for key, each in available_periods(metrics).items()
    ]
    return {"periods": choices, "period": period, "charts": drawn, "rows": rows}
