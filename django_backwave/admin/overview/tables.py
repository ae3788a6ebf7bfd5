"""The overview's tables: what fails, the longest running jobs, and workers."""

from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _

from django_backwave.admin import display
from django_backwave.admin.links import linked
from django_backwave.admin.overview import pictures
from django_backwave.admin.overview.choices import Part
from django_backwave.admin.overview.viewer import Viewer
from django_backwave.admin.overview.work import percent
from django_backwave.admin.table import BUTTONS, COUNT, TEXT, Table
from django_backwave.base.durations import NOTHING, duration, seconds_between
from django_backwave.base.wordings import reason
from django_backwave.client.notes import Progress
from django_backwave.core.tally import KEPT, OTHER, Span, minute_of, start_of
from django_backwave.core.user_input import without_lists
from django_backwave.models import Worker
from django_backwave.monitoring.attention import WORDS, error_label, group_query, tone
from django_backwave.monitoring.reads.figures import Figures
from django_backwave.store.reads import tally
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.queues import Number

#: The usual rows of queues and of workers, of failure groups, and of running jobs.
MOST_ROWS, MOST_GROUPS, MOST_RUNNING = 50, 10, 5


def failures(figures: Figures, viewer: Viewer) -> Table:
    """List the groups that wait for an operator, and then the others of the last 24 hours."""
    day = tally.failures(figures.last(24, Span.HOUR), using=figures.using)

    def weight(group: Any) -> tuple[Any, ...]:
        dead = len(figures.given_up.get(group, ()))
        return bool(dead), figures.failures.get(group, ()), dead, day.get(group, ()), str(group)

    groups = sorted({*day, *figures.given_up}, key=weight, reverse=True)
    part = Part(viewer.request, "failures", MOST_GROUPS)
    return Table(
        _("What fails"),
        {
            _("Job and error"): TEXT,
            _("Last hour"): COUNT,
            _("Last 24 hours"): TEXT,
            _("Since"): TEXT,
            _("Given up"): COUNT,
            "": BUTTONS,
        },
        [_failure(name, error, figures, viewer) for name, error in groups[: part.most]],
        _("Nothing has failed in the last 24 hours."),
        part.rest(len(groups)),
    )


def _failure(name: str, error: str | None, figures: Figures, viewer: Viewer) -> list[Any]:
    minute = minute_of(figures.at)
    count, tries = figures.failures.get((name, error or ""), (0, 0))
    hours, began = tally.course((name, error), minute, using=figures.using) if error else ([], None)
    dead = Number(value=len(figures.given_up.get((name, error), ())), more=figures.more_given_up)
    query = group_query(name, error) if dead.value else {"job": name}
    title = linked(
        "" if name == OTHER else viewer.url("job", "changelist", query=query), display.breaking(name)
    )
    return [
        format_html('{}<span class="bw-below bw-error">{}</span>', title, error_label(error)),
        display.two_lines(
            f"{count:,}", _("%(share)s of its tries") % {"share": percent(count / tries)} if count else ""
        ),
        pictures.spark(hours, aloud=_("%(count)s in all") % {"count": f"{sum(hours):,}"})
        if any(hours)
        else NOTHING,
        _since(began, minute),
        linked(viewer.url("job", "changelist", query=query) if dead.value else "", dead),
        _buttons(name, error, viewer) if dead.value or dead.more else "",
    ]


def _since(began: int | None, minute: int) -> str:
    if began is None:
        return NOTHING
    if minute - began >= KEPT[Span.HOUR] - 60:
        return _("over 30 days")
    return display.two_lines(duration(60 * max(1, minute - began)), display.instant(start_of(began)))


def _buttons(name: str, error: str | None, viewer: Viewer) -> str:
    """Return the buttons, if filters can select exactly this group."""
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


def running(figures: Figures, viewer: Viewer) -> Table:
    """List the jobs that have been running longest."""
    rows = []
    for job in figures.running_longest(MOST_RUNNING):
        progress = Progress.read(job.progress)
        message = progress.message if progress and viewer.sees("payload") else ""
        name = linked(viewer.url("job", "change", job.pk), display.breaking(job.name))
        rows.append(
            [
                display.two_lines(name, _("attempt %(number)s") % {"number": job.start_number}),
                duration(seconds_between(job.started_at, figures.at)),
                display.two_lines(display.progress_bar(progress), message) if progress else NOTHING,
            ]
        )
    return Table(
        _("Running longest"),
        {_("Job"): TEXT, _("For"): COUNT, _("Progress"): "bw-long"},
        rows,
        _("No job has been running for long."),
    )


def workers(figures: Figures, viewer: Viewer) -> Table:
    """List the silent workers, and then the live ones."""
    found = [*figures.silent, *sorted(figures.workers, key=lambda worker: worker.name)]
    part = Part(viewer.request, "workers", MOST_ROWS)
    rows = [_worker(worker, figures, viewer) for worker in found[: part.most]]
    columns = {_("Worker"): TEXT, _("Slots in use"): "bw-done", _("Seen"): COUNT}
    return Table(_("Workers"), columns, rows, reason("no-worker").remedy, part.rest(len(found)))


def _worker(worker: Worker, figures: Figures, viewer: Viewer) -> list[Any]:
    served = _("all queues") if worker.queues is None else display.listed(without_lists(worker.queues))
    if worker.excluded_queues:
        excluded = display.listed(without_lists(worker.excluded_queues))
        served = format_html(_("all queues except {queues}"), queues=excluded)
    seen = _("%(duration)s ago") % {"duration": duration(max(1, seconds_between(worker.seen_at, figures.at)))}
    return [
        display.two_lines(linked(viewer.url("worker", "change", worker.name), worker.name), served),
        display.progress_bar(Progress(figures.busy(worker), worker.concurrency, "")),
        display.two_lines(display.badge(WORDS["silent"], tone("silent")), seen)
        if worker in figures.silent
        else seen,
    ]
