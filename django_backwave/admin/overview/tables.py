"""The overview's tables: what fails, queues, the longest running jobs, and workers."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin import display
from django_backwave.admin.links import linked
from django_backwave.admin.overview import pictures
from django_backwave.admin.overview.choices import Part
from django_backwave.admin.overview.viewer import Viewer
from django_backwave.admin.overview.work import percent
from django_backwave.client.notes import Progress
from django_backwave.core.tally import KEPT, OTHER, Span, minute_of, percentile, start_of
from django_backwave.core.typed import without_lists
from django_backwave.durations import NOTHING, duration, seconds_between
from django_backwave.models import Worker
from django_backwave.monitoring.attention import LATE, WORDS, error_label, group_query
from django_backwave.reasons import reason
from django_backwave.store.reads import tally
from django_backwave.store.reads.backlog import Backlog
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.figures import Figures
from django_backwave.store.reads.lane_waits import Cause
from django_backwave.store.reads.queues import Number

#: The usual rows of queues and of workers, of failure groups, and of running jobs.
MOST_ROWS, MOST_GROUPS, MOST_RUNNING = 50, 10, 5

#: The classes of columns.
TEXT, COUNT = "", "bw-count"


class Table(NamedTuple):
    """A table, the text that replaces an empty one, and the line about rows left out."""

    title: str
    columns: dict[str, str]
    rows: list[list[Any]]
    empty: str
    more: str = ""

    def labelled(self) -> Iterator[tuple[Any, list[tuple[str, str, Any]]]]:
        """Yield each row's head, and its cells with their columns: a narrow window shows rows as cards."""
        for row in self.rows:
            yield row[0], list(zip(self.columns, self.columns.values(), row, strict=True))[1:]


def failures(figures: Figures, viewer: Viewer) -> Table:
    """List the groups of the last 24 hours, first those that wait for an operator."""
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
            "": TEXT,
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
        dead,
        _requeue(name, error, viewer) if dead.value or dead.more else "",
    ]


def _since(began: int | None, minute: int) -> str:
    if began is None:
        return NOTHING
    if minute - began >= KEPT[Span.HOUR] - 60:
        return _("over 30 days")
    return display.two_lines(duration(60 * max(1, minute - began)), display.instant(start_of(began)))


def _requeue(name: str, error: str | None, viewer: Viewer) -> str:
    """Return the button, if filters can select exactly this group."""
    is_exact = name != OTHER and (error is None or is_class_name(error))
    if not is_exact or not viewer.jobs.has_requeue_permission(viewer.request):
        return ""
    url = viewer.url("job", "matching_requeue", query=group_query(name, error))
    button = '<a class="button" href="{}">{}<span class="bw-aloud"> {}, {}</span></a>'
    return format_html(button, url, _("Requeue all…"), name, error_label(error))


def queues(
    figures: Figures, viewer: Viewer, backlogs: Mapping[str, Backlog], work: Mapping[str, tally.Work]
) -> Table:
    """List the queues, the latest first."""
    numbers = (_("Due"), _("Oldest due"), _("Running"), _("Done, last hour"), _("Run time"), _("Due later"))
    rows = [
        [
            format_html(
                "{} {}",
                linked(viewer.url("job", "changelist", query={"queue": queue}), queue),
                _condition(queue, figures),
            ),
            display.two_lines(
                backlog.due,
                _("%(count)s under limits") % {"count": backlog.limited} if backlog.limited.value else "",
            ),
            _oldest(queue, figures),
            f"{figures.running[queue]:,}",
            f"{work[queue].done:,}",
            _run_time(work[queue]),
            backlog.later,
        ]
        for queue, backlog in backlogs.items()
    ]
    return Table(
        _("Queues"),
        {_("Queue"): TEXT} | dict.fromkeys(numbers, COUNT),
        rows,
        _("No job waits, and none ran in the last hour."),
    )


def _condition(queue: str, figures: Figures) -> str:
    if queue in figures.paused.queues:
        return display.badge(WORDS["paused"], "warn")
    if queue in figures.ages and figures.without_workers([queue]):
        return display.badge(WORDS["unserved"], "bad")
    if figures.ages.get(queue, 0) > LATE:
        return display.badge(WORDS["late"], "bad")
    waits = (each for each in figures.lane_waits if each.queue == queue and each.cause is Cause.FULL)
    return display.badge(_("behind its limit"), "bad") if any(each.age > LATE for each in waits) else ""


def _oldest(queue: str, figures: Figures) -> str:
    if figures.ages.get(queue, 0) > LATE:
        return format_html('<span class="bw-late">{}</span>', duration(figures.ages[queue]))
    age = max(figures.heads[queue][0] if queue in figures.heads else -1, figures.ages.get(queue, -1))
    return NOTHING if age < 0 else duration(age)


def _run_time(work: tally.Work) -> str:
    if not work.buckets.total():
        return NOTHING
    most = _("95 %% under %(time)s") % {"time": duration(percentile(work.buckets, 0.95))}
    return display.two_lines(duration(work.seconds / work.buckets.total()), most)


def running(figures: Figures, viewer: Viewer) -> Table:
    """List the jobs that have been running longest."""
    rows = []
    for job in figures.running_longest(MOST_RUNNING):
        progress = Progress.read(job.progress)
        message = progress.message if progress and viewer.sees("payload") else ""
        name = linked(viewer.url("job", "change", job.pk), display.breaking(job.name))
        rows.append(
            [
                display.two_lines(name, _("attempt %(number)s") % {"number": job.attempt}),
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
        display.two_lines(display.badge(WORDS["silent"], "warn"), seen) if worker in figures.silent else seen,
    ]
