"""The overview's tables: the longest running jobs, and workers."""

from typing import Any

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import linked
from django_backwave.admin.common.table import COUNT, TEXT, Table
from django_backwave.admin.overview.permissions import Viewer
from django_backwave.admin.overview.query_options import Part
from django_backwave.base.durations import NOTHING, duration, seconds_between
from django_backwave.base.why_messages import reason
from django_backwave.client.notes import Progress
from django_backwave.core.user_input import without_lists
from django_backwave.models import Worker
from django_backwave.monitoring.needs_attention import WORDS, tone
from django_backwave.monitoring.reads.metrics import Figures

#: The number of queues, and of workers, shown until the user expands the table.
MOST_ROWS = 50

#: The number of long-running jobs shown.
MOST_RUNNING = 5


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
