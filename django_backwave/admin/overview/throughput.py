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
type AttemptSeries = tuple[list[int], list[int]]


class ChartPeriod(NamedTuple):
    """A chart's time axis, with a tick every ``tick_every`` steps. Formats are for the ``date`` filter."""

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


def available_periods(figures: Metrics) -> dict[str, ChartPeriod]:
    """Return the selectable periods, including "since the newest worker started" if within a week."""
    now = minute_of(figures.at)
    start = max((minute_of(each.started_at) for each in figures.workers), default=0)
    if not 0 < now - start <= PERIODS["week"].steps * Span.HOUR:
        return PERIODS
    span = Span.MINUTE if now - start < RETENTION_MINUTES[Span.MINUTE] else Span.HOUR
    # Exclude the minute or hour of the start itself, which includes failures from the previous workers.
    steps = now // span - start // span
    hourly_period = PERIODS["day" if steps <= 24 else "week"]
    base = PERIODS["hour"] if span is Span.MINUTE else hourly_period
    tick_every = 60 if span is Span.MINUTE and steps > 60 else base.tick_every
    label = _("Since the newest worker started")
    return PERIODS | {"start": base._replace(label=label, steps=steps, tick_every=tick_every)}


def selected_period(figures: Metrics, request: HttpRequest) -> ChartPeriod:
    """Return the period that the user selected for the charts and the error table."""
    return available_periods(figures).get(request.GET.get("span", "").strip().lower(), PERIODS["hour"])


class Tile(NamedTuple):
    """A summary tile: one large number, with a title and a caption."""

    name: str
    value: str
    below: str
    bad: bool = False


def summary_tiles(
    figures: Metrics, hour: AttemptSeries, backlogs: Mapping[str, Backlog], rules: set[str]
) -> list[Tile]:
    """Return the five summary tiles. ``rules`` are the ids of the violated rules, which turn tiles red."""
    done, failed = map(sum, hour)
    share = failed / max(1, done + failed)
    age, queue = max(((age, queue) for queue, age in figures.due_ages.items()), default=(0.0, ""))
    (busy, slots), workers = figures.slots, len(figures.workers)
    rest = BoundedCount(more=not figures.queue_heads.keys() <= backlogs.keys())
    return [
        Tile(
            _("Jobs per minute"),
            format_rate(sum(hour[0][-5:]) / (4 + figures.at.second / 60)),
            _("over the last 5 minutes"),
        ),
        Tile(
            _("Failed attempts, last hour"),
            f"{failed:,}",
            _("%(share)s of all attempts") % {"share": format_percent(share)},
            "failing" in rules,
        ),
        Tile(
            _("Oldest due job"),
            format_duration(age) if queue else NO_VALUE,
            queue,
            bool(queue and rules & {"late", "no-worker", "unserved", "unserved-lane"}),
        ),
        Tile(
            _("Slots in use"),
            _("%(busy)d of %(slots)d") % {"busy": busy, "slots": slots},
            ngettext("%(count)d live worker", "%(count)d live workers", workers) % {"count": workers},
            not workers,
        ),
        Tile(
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


def charts_context(figures: Metrics, hour: AttemptSeries, request: HttpRequest) -> dict[str, Any]:
    """Return the charts' context. Failures get their own chart, or many successes would dwarf them."""
    period = selected_period(figures, request)
    steps, by_minute = figures.recent_range(period.steps, period.span), period.span is Span.MINUTE
    series = hour if period is PERIODS["hour"] else tally.counts_over_time(steps, using=figures.using)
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
        (each, url_with_parameter(request, "span", key)) for key, each in available_periods(figures).items()
    ]
    return {"periods": choices, "period": period, "charts": drawn, "rows": rows}
