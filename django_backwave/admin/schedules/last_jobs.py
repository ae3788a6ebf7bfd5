"""The table of the last jobs on a schedule's page."""

from collections.abc import Iterator
from uuid import UUID

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.links import admin_url, job_link, link_or_text
from django_backwave.admin.common.table import TEXT_COLUMN, Table
from django_backwave.admin.jobs.changelist.list_cells import state_cell
from django_backwave.admin.jobs.detail import page
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.admin.schedules.display import ScheduleDisplay, is_succeeded_beat_job, task_sent_badge
from django_backwave.core.text.user_input import find_job_ids
from django_backwave.features.schedules.beat_tasks import tasks_sent_by
from django_backwave.features.schedules.decide import overlap_key
from django_backwave.models import Action, Job
from django_backwave.store.reads import generations

#: The number of jobs in the table.
MAX_JOBS = 10


def last_jobs_table(
    request: HttpRequest, schedule: ScheduleDisplay, actions: list[Action], site: AdminSite
) -> Table | None:
    """Return a table of the recent jobs that are known to be the schedule's, and that the user may see.

    A job doesn't record which schedule enqueued it. The audit log has the jobs of *Run now*, and a schedule
    that runs one job at a time gives its jobs a common key. Of other schedules, only the last job is known.
    """
    job_admin = site.is_registered(Job) and site.get_model_admin(Job)
    if not (isinstance(job_admin, JobAdmin) and job_admin.has_view_permission(request)):
        return None
    visible = job_admin.get_queryset(request).defer(*job_admin.list_defer)
    definition, now = schedule.definition, schedule.status.at
    ids = [*_jobs_with_overlap_key(schedule, visible.db), *_jobs_of_run_now(actions)]
    if definition and definition.task.key is None:  # with a key, it may be a job that blocked the schedule
        ids += filter(None, [schedule.row.job_id])
    is_complete, query = bool(definition and definition.one_at_a_time), {"job": schedule.job_name}
    links_by_key = is_complete or not schedule.job_name  # a schedule that has left the code has no job name
    if links_by_key and request.user.has_perm(VIEW_PAYLOAD):  # the filter by key needs that permission
        query = {"key": overlap_key(schedule.row.id)}
    tasks = tasks_sent_by(ids, using=visible.db)
    if task := schedule.status.sent_task:
        query = {"job": task.name}
    ids = [tasks.get(job_id, job_id) for job_id in ids]
    found = list(visible.filter(pk__in=ids).order_by("-enqueued_at", "-pk")[:MAX_JOBS])
    if not found and (is_complete or schedule.row.job_id is None):
        return None
    note = "" if is_complete else _("Only jobs that are known to come from this schedule are listed.")
    more = _("All jobs") if links_by_key else _("All jobs with this name")
    details = job_admin.load_row_details(request, found)
    return Table(
        _("Last jobs"),
        dict.fromkeys((_("Job"), _("State"), _("Enqueued"), capfirst(_("run time or age"))), TEXT_COLUMN),
        [
            [
                job_link(job.pk, schedule.site),
                task_sent_badge() if is_succeeded_beat_job(job) else state_cell(job, details[job.pk]),
                display.relative_time_and_timestamp(job.enqueued_at, now),
                page.describe_run_time(job, now, is_discarded=details[job.pk].is_discarded),
            ]
            for job in found
        ],
        note=note,
        empty=note,
        more=link_or_text(admin_url("job_changelist", site=schedule.site, query=query), more),
    )


def _jobs_with_overlap_key(schedule: ScheduleDisplay, using: str) -> Iterator[UUID]:
    """Yield the newest jobs with the schedule's own key, also those from before a change of queue or name."""
    last, former_ids = schedule.status.last_job, schedule.definition.former_ids if schedule.definition else []
    for key in map(overlap_key, [schedule.row.id, *former_ids]):
        for queue in generations.queues_with_key(key, using=using) | ({last.queue} if last else set()):
            yield from generations.job_ids_with_key(key, queue, limit=MAX_JOBS, using=using)


def _jobs_of_run_now(actions: list[Action]) -> list[UUID]:
    details = [each.detail or "" for each in actions if (each.verb, each.result) == ("run_now", "enqueued")]
    return list(find_job_ids(" ".join(details))[0])
