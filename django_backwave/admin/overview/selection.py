"""The period, job name and queue that the user has selected for the charts and the error table."""

from collections.abc import Collection
from datetime import date, timedelta
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils.timezone import localdate
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common import display
from django_backwave.admin.overview.query_options import selection_parameter
from django_backwave.client import discovery
from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.tally import OTHER, RETENTION_MINUTES, Span, minute_of, start_of_minute
from django_backwave.core.text.user_input import look_up_typed_name
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.operations.names import known_names, known_queues
from django_backwave.store.reads import tally


class ChartPeriod(NamedTuple):
    """A time range that the charts can show, which consists of ``steps`` minutes or hours.

    Each step gets a bar, or with ``by_day`` each calendar day does. The axis is labelled at every multiple of
    ``tick_every`` minutes, hours or days. ``tick_format`` formats these labels and ``step_format`` the bars'
    tooltips, both in the syntax of Django's ``date`` filter.
    """

    label: Any
    steps: int
    span: Span
    tick_every: int
    tick_format: str
    step_format: str
    by_day: bool = False


PERIODS = {
    "hour": ChartPeriod(_("Last hour"), 60, Span.MINUTE, 15, "H:i", "H:i"),
    "day": ChartPeriod(_("Last 24 hours"), 24, Span.HOUR, 6, "H:i", "D H:i"),
    "week": ChartPeriod(_("Last 7 days"), 7 * 24, Span.HOUR, 24, "D", "D j, H:i"),
    "month": ChartPeriod(_("Last 30 days"), 30 * 24, Span.HOUR, 7, "j M", "D j M", by_day=True),
}


class Selection(NamedTuple):
    """What ``?span=``, ``?job=`` and ``?queue=`` select. ``periods`` are those that the user can choose."""

    periods: dict[str, ChartPeriod]
    period: ChartPeriod
    time_range: range
    job: str | None
    queue: str | None
    scope: tally.Scope
    warnings: list[str]

    @property
    def label(self) -> str:
        """The selected job name and queue for a heading, or "" if all jobs are selected."""
        parts = [self.job] if self.job else []
        if self.queue:
            parts.append(_("queue %(queue)s") % {"queue": self.queue})
        return ", ".join(parts)


def read_selection(request: HttpRequest, metrics: Metrics) -> Selection:
    """Return what the request's query string selects."""
    using, job, queue, job_warning, queue_warning = metrics.using, None, None, "", ""
    if (typed := request.GET.get(selection_parameter(request, "job"), "")).strip():
        listed = {name for name, _error in metrics.dead_by_error} | {row.name for row in metrics.lease_rows}
        counted = tally.counted_values("name", using=using)
        job, job_warning = _look_up_name(typed, counted, known_names(using) | listed)
    if (typed := request.GET.get(selection_parameter(request, "queue"), "")).strip():
        counted = tally.counted_values("queue", using=using)
        queue, queue_warning = _look_up_name(typed, counted, metrics.queues(known_queues(using)))
    scope = tally.Scope(discovery.name_and_aliases(job) if job else None, queue)
    warnings = [each for each in (job_warning, queue_warning) if each]
    # The tally's hourly rows have no queue.
    periods = {"hour": PERIODS["hour"]} if queue else _available_periods(metrics)
    period = periods.get(request.GET.get("span", "").strip().lower(), PERIODS["hour"])
    return Selection(periods, period, _time_range(period, metrics), job, queue, scope, warnings)


def local_day(minute: int) -> date:
    """Return the date of a minute in the current time zone."""
    return localdate(start_of_minute(minute))


def _look_up_name(typed: str, counted: Collection[str], others: Collection[str]) -> tuple[str, str]:
    """Return the cleaned name, and a warning if its empty charts would mislead.

    ``counted`` are the names in the tally, and ``others`` those that are known from elsewhere.
    """
    # PostgreSQL refuses a query with NUL. The length leaves room for quotes and spaces around a name.
    typed = typed[: 2 * NAME_LENGTH].replace("\0", "\N{REPLACEMENT CHARACTER}")
    name = look_up_typed_name(typed, {*counted, *others})
    if not name.known:
        return name.text or typed, display.unknown_name_warning(name)
    if OTHER in counted and name.text not in counted:
        text = _("There are too many names to count each. Attempts of “%(name)s” are under “%(other)s”.")
        return name.text, text % {"name": name.text, "other": OTHER}
    return name.text, ""


def _time_range(period: ChartPeriod, metrics: Metrics) -> range:
    steps = metrics.recent_range(period.steps, period.span)
    if period.by_day:
        # Start at midnight, because a partial first day would look like a quiet one.
        first_day = local_day(steps[-1]) - timedelta(days=period.steps // 24 - 1)
        while local_day(steps.start) < first_day:
            steps = range(steps.start + steps.step, steps.stop, steps.step)
    return steps


def _available_periods(metrics: Metrics) -> dict[str, ChartPeriod]:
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
