"""The overview's five summary tiles and its throughput charts."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils import dateformat, timezone
from django.utils.html import format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.admin.overview import charts
from django_backwave.admin.overview.query_options import address_with
from django_backwave.base.durations import NOTHING, duration
from django_backwave.core.tally import KEPT, Span, minute_of, start_of
from django_backwave.monitoring.reads.backlog import Backlog
from django_backwave.monitoring.reads.metrics import Figures
from django_backwave.store.reads import tally
from django_backwave.store.reads.queues import Number

#: The counts of succeeded and of failed attempts, per minute or hour.
type Course = tuple[list[int], list[int]]


class Period(NamedTuple):
    """A chart's time axis, with a tick every ``tick_every`` steps. Formats are for the ``date`` filter."""

    label: Any
    steps: int
    span: Span
    mark: int
    mark_format: str
    step_format: str


PERIODS = {
    "hour": Period(gettext_lazy("Last hour"), 60, Span.MINUTE, 15, "H:i", "H:i"),
    "day": Period(gettext_lazy("Last 24 hours"), 24, Span.HOUR, 6, "H:i", "D H:i"),
    "week": Period(gettext_lazy("Last 7 days"), 7 * 24, Span.HOUR, 24, "D", "D j, H:i"),
}


def periods(figures: Figures) -> dict[str, Period]:
    """Return the selectable periods, including "since the newest worker started" if within a week."""
    now = minute_of(figures.at)
    start = max((minute_of(each.started_at) for each in figures.workers), default=0)
    if not 0 < now - start <= PERIODS["week"].steps * Span.HOUR:
        return PERIODS
    span = Span.MINUTE if now - start < KEPT[Span.MINUTE] else Span.HOUR
    # Exclude the minute or hour of the start itself, which includes failures from the previous workers.
    steps = now // span - start // span
    hourly_period = PERIODS["day" if steps <= 24 else "week"]
    base = PERIODS["hour"] if span is Span.MINUTE else hourly_period
    tick_every = 60 if span is Span.MINUTE and steps > 60 else base.mark
    label = _("Since the newest worker started")
    return PERIODS | {"start": base._replace(label=label, steps=steps, mark=tick_every)}


def chosen(figures: Figures, request: HttpRequest) -> Period:
    """Return the period that the user selected for the charts and the error table."""
    return periods(figures).get(request.GET.get("span", "").strip().lower(), PERIODS["hour"])


class Tile(NamedTuple):
    """A summary tile: one large number, with a title and a caption."""

    name: str
    value: str
    below: str
    bad: bool = False


def tiles(figures: Figures, hour: Course, backlogs: Mapping[str, Backlog], rules: set[str]) -> list[Tile]:
    """Return the five summary tiles. ``rules`` are the ids of the violated rules, which turn tiles red."""
    done, failed = map(sum, hour)
    share = failed / max(1, done + failed)
    age, queue = max(((age, queue) for queue, age in figures.ages.items()), default=(0.0, ""))
    (busy, slots), workers = figures.slots, len(figures.workers)
    rest = Number(more=not figures.heads.keys() <= backlogs.keys())
    return [
        Tile(
            _("Jobs per minute"),
            rate(sum(hour[0][-5:]) / (4 + figures.at.second / 60)),
            _("over the last 5 minutes"),
        ),
        Tile(
            _("Failed attempts, last hour"),
            f"{failed:,}",
            _("%(share)s of all attempts") % {"share": percent(share)},
            "failing" in rules,
        ),
        Tile(
            _("Oldest due job"),
            duration(age) if queue else NOTHING,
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


def rate(value: float) -> str:
    """Format a number, with decimals only if it is below 10."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def percent(share: float) -> str:
    """Format a fraction as a percentage. A value above zero is never shown as 0 %."""
    return "< 0.1 %" if 0 < share < 0.001 else f"{rate(round(share * 100, 1))} %"


def charts_context(figures: Figures, hour: Course, request: HttpRequest) -> dict[str, Any]:
    """Return the charts' context. Failures get their own chart, or many successes would dwarf them."""
    period = chosen(figures, request)
    steps, by_minute = figures.last(period.steps, period.span), period.span is Span.MINUTE
    series = hour if period is PERIODS["hour"] else tally.over_time(steps, using=figures.using)
    times = [timezone.localtime(start_of(step)) for step in steps]
    labels = [dateformat.format(at, period.step_format) for at in times]
    ticks = {
        number: dateformat.format(at, period.mark_format)
        for number, at in enumerate(times)
        if (at.minute if by_minute else at.hour) % period.mark == 0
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
            (title, total, charts.chart(values, labels, ticks, tone=tone, aria_label=f"{title}: {total}"))
        )
    rows = format_html_join(
        "", '<tr><th scope="row">{}</th><td>{}</td><td>{}</td></tr>', zip(labels, *series, strict=True)
    )
    choices = [(each, address_with(request, "span", key)) for key, each in periods(figures).items()]
    return {"periods": choices, "period": period, "charts": drawn, "rows": rows}
