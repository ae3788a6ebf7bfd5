"""The overview's tables: the longest running jobs, and workers."""

from typing import Any

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import link_or_text
from django_backwave.admin.common.table import COUNT_COLUMN, TEXT_COLUMN, Table
from django_backwave.admin.overview.permissions import OverviewViewer
from django_backwave.admin.overview.query_options import ExpandableSection, charts_link
from django_backwave.base.durations import NO_VALUE, format_duration, seconds_between
from django_backwave.client.notes import Progress
from django_backwave.core.text.user_input import without_comma_lists
from django_backwave.models import Worker
from django_backwave.monitoring.needs_attention import BADGE_LABELS, badge_colour
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.why_messages import build_reason

#: The number of queues, and of workers, shown until the user expands the table.
COLLAPSED_ROWS = 50

#: The number of long-running jobs shown.
MAX_RUNNING_JOBS = 5


def longest_running_table(metrics: Metrics, viewer: OverviewViewer) -> Table:
    """List the jobs that have been running longest."""
    rows = []
    for job in metrics.longest_running_jobs(MAX_RUNNING_JOBS):
        progress = Progress.read(job.progress)
        message = progress.message if progress and viewer.may_view("payload") else ""
        name = link_or_text(viewer.url("job", "change", job.pk), display.wrappable_name(job.name))
        name = format_html("{} {}", name, charts_link(viewer.request, "job", job.name))
        rows.append(
            [
                display.render_two_lines(name, _("attempt %(number)s") % {"number": job.start_number}),
                format_duration(seconds_between(job.started_at, metrics.at)),
                display.render_two_lines(display.progress_bar(progress), message) if progress else NO_VALUE,
            ]
        )
    return Table(
        _("Running longest"),
        {_("Job"): TEXT_COLUMN, _("For"): COUNT_COLUMN, _("Progress"): "bw-long"},
        rows,
        _("No job has been running for long."),
    )


def workers_table(metrics: Metrics, viewer: OverviewViewer) -> Table:
    """Return the table of workers. Those that have stopped sending heartbeats come before the live ones."""
    found = [*metrics.silent_workers, *sorted(metrics.workers, key=lambda worker: worker.name)]
    section = ExpandableSection(viewer.request, "workers", COLLAPSED_ROWS)
    rows = [_worker_row(worker, metrics, viewer) for worker in found[: section.row_limit]]
    columns = {_("Worker"): TEXT_COLUMN, _("Slots in use"): "bw-done", _("Seen"): COUNT_COLUMN}
    return Table(
        _("Workers"), columns, rows, build_reason("no-worker").remedy, section.render_footer(len(found))
    )


def _worker_row(worker: Worker, metrics: Metrics, viewer: OverviewViewer) -> list[Any]:
    served = (
        _("all queues")
        if worker.queues is None
        else display.render_name_list(without_comma_lists(worker.queues))
    )
    if worker.excluded_queues:
        excluded = display.render_name_list(without_comma_lists(worker.excluded_queues))
        served = format_html(_("all queues except {queues}"), queues=excluded)
    seen = _("%(duration)s ago") % {
        "duration": format_duration(max(1, seconds_between(worker.seen_at, metrics.at)))
    }
    return [
        display.render_two_lines(
            link_or_text(viewer.url("worker", "change", worker.name), worker.name), served
        ),
        display.progress_bar(Progress(metrics.busy_slots(worker), worker.concurrency, "")),
        display.render_two_lines(display.badge(BADGE_LABELS["silent"], badge_colour("silent")), seen)
        if worker in metrics.silent_workers
        else seen,
    ]
