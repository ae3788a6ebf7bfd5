"""The overview's table of attempts and errors, with a row for each job name and error."""

from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.timezone import localtime
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import linked
from django_backwave.admin.common.table import BUTTONS, COUNT, TEXT, Table
from django_backwave.admin.overview import charts
from django_backwave.admin.overview.permissions import Viewer
from django_backwave.admin.overview.query_options import Part
from django_backwave.admin.overview.throughput import chosen, percent
from django_backwave.base.durations import NOTHING, duration
from django_backwave.core.tally import KEPT, OTHER, UNTIMED, Span, hour_of, minute_of, percentile, start_of
from django_backwave.monitoring.needs_attention import error_label, group_query
from django_backwave.monitoring.reads.metrics import Figures
from django_backwave.store.reads import tally
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.queues import Number

#: The number of rows shown until the user expands the table.
MOST_GROUPS = 10

#: A job counts as slower if its average run time has grown by at least this factor and this many seconds.
SLOWER_FACTOR = 2
SLOWER_SECONDS = 0.1


def table(figures: Figures, viewer: Viewer) -> Table:
    """Build the table: dead letters and slowed-down jobs first, then other failures, then the rest."""
    period = chosen(figures, viewer.request)
    steps = figures.last(period.steps, period.span)
    now = tally.by_name(steps, using=figures.using)
    before = tally.by_name(tally.steps(Span.HOUR, 24, hour_of(steps.start) - 1), using=figures.using)
    day = tally.failures(figures.last(24, Span.HOUR), using=figures.using)
    groups = {*day, *figures.given_up, *((name, error) for name in now for error in now[name].errors)}
    groups |= {(name, "") for name in now.keys() - {name for name, error in groups}}

    def urgency(group: Any) -> tuple[Any, ...]:
        dead, tries = len(figures.given_up.get(group, ())), now[group[0]]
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

    part = Part(viewer.request, "failures", MOST_GROUPS)
    errors: dict[str, list[str | None]] = {}
    for name, error in sorted(groups, key=urgency, reverse=True)[: part.most]:
        errors.setdefault(name, []).append(error)
    rows = []
    for name, job_errors in errors.items():
        for index, error in enumerate(job_errors):
            title, *cells = _group(name, error, now[name].errors[error or ""], figures, viewer)
            rows.append([title, *(["", ""] if index else _numbers(now[name], before[name])), *cells])
    return Table(
        _("Attempts and errors by job, since %(time)s")
        % {"time": f"{localtime(start_of(steps.start)):%Y-%m-%d %H:%M}"},
        {
            _("Job and error"): TEXT,
            _("Attempts"): COUNT,
            _("Run time"): COUNT,
            _("With this error"): COUNT,
            _("Last 24 hours"): TEXT,
            _("Since"): TEXT,
            _("Dead letters"): COUNT,
            "": BUTTONS,
        },
        rows,
        _("Nothing has failed in the last 24 hours."),
        part.rest(len(groups)),
    )


def _is_slower(now: tally.Work, before: tally.Work) -> bool:
    if not (now.done and before.done):
        return False
    usual = before.seconds / before.done
    return now.seconds / now.done >= max(usual * SLOWER_FACTOR, usual + SLOWER_SECONDS)


def _numbers(now: tally.Tries, before: tally.Tries) -> list[str]:
    """Return a job name's attempt and run time cells, each compared with the preceding 24 hours."""
    tries, time, work, earlier = f"{now.count:,}", NOTHING, now.work, _("before: %(value)s")
    if now.count and (now.errors or before.errors):
        tries = display.two_lines(tries, _("%(share)s failed") % {"share": _share(now)})
        if before.count:
            tries = display.two_lines(tries, earlier % {"value": _share(before)})
    if work.done:
        time = duration(work.seconds / work.done)
        if _is_slower(work, before.work):
            time = format_html("{} {}", display.badge(_("slower"), "warn"), time)
        if before.work.done:
            usual = duration(before.work.seconds / before.work.done)
            time = display.two_lines(time, earlier % {"value": usual})
        if UNTIMED not in work.buckets:  # hourly tallies have no histogram of run times
            most = duration(percentile(work.buckets, 0.95))
            time = display.two_lines(time, _("95 %% under %(time)s") % {"time": most})
    return [tries, time]


def _share(tries: tally.Tries) -> str:
    return percent(tries.errors.total() / tries.count)


def _group(name: str, error: str | None, count: int, figures: Figures, viewer: Viewer) -> list[Any]:
    is_dead = (name, error) in figures.given_up
    query = group_query(name, error) if is_dead else {"job": name}
    url = viewer.url("job", "changelist", query=query)
    title = linked("" if name == OTHER else url, display.breaking(name))
    if not (error or is_dead):
        return [title, "", "", "", "", ""]
    minute = minute_of(figures.at)
    hours, began = tally.course((name, error), minute, using=figures.using) if error else ([], None)
    dead = Number(value=len(figures.given_up.get((name, error), ())), more=figures.more_given_up)
    return [
        format_html('{}<span class="bw-below bw-error">{}</span>', title, error_label(error)),
        f"{count:,}",
        charts.spark(hours, aria_label=_("%(count)s in total") % {"count": f"{sum(hours):,}"})
        if any(hours)
        else NOTHING,
        _since(began, minute),
        linked(url if is_dead else "", dead),
        _buttons(name, error, viewer) if is_dead or dead.more else "",
    ]


def _since(began: int | None, minute: int) -> str:
    if began is None:
        return NOTHING
    if minute - began >= KEPT[Span.HOUR] - 60:
        return _("over 30 days")
    return display.two_lines(duration(60 * max(1, minute - began)), display.instant(start_of(began)))


def _buttons(name: str, error: str | None, viewer: Viewer) -> str:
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
            (viewer.url("job", page, query=group_query(name, error)), label, name, error_label(error))
            for page, label, is_allowed in offers
            if is_allowed(viewer.request)
        ),
    )
