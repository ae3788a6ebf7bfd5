"""The table of the last jobs on a schedule's page."""

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.filters import name_equals
from django_backwave.admin.common.links import admin_url, job_link, link_or_text
from django_backwave.admin.common.paging import PaginationPlan, read_page
from django_backwave.admin.common.table import TEXT_COLUMN, Table
from django_backwave.admin.jobs.changelist.list_cells import state_cell
from django_backwave.admin.jobs.detail import page
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.admin.schedules.display import ScheduleDisplay, is_succeeded_beat_job, task_sent_badge
from django_backwave.features.schedules.beat_tasks import tasks_sent_by
from django_backwave.features.schedules.decide import overlap_key
from django_backwave.models import Job
from django_backwave.store.reads import generations

#: The number of jobs in the table.
MAX_JOBS = 10


def last_jobs_table(request: HttpRequest, schedule: ScheduleDisplay, site: AdminSite) -> Table | None:
    """Return a table of the schedule's recent jobs that the user may see, or None if there are none.

    A job doesn't record which schedule enqueued it. A schedule that runs one job at a time gives its jobs a
    common key, by which they are found. For other schedules, the table lists all jobs with the same name.
    """
    job_admin = site.is_registered(Job) and site.get_model_admin(Job)
    if not (isinstance(job_admin, JobAdmin) and job_admin.has_view_permission(request)):
        return None
    visible = job_admin.get_queryset(request).defer(*job_admin.list_defer)
    last, now = schedule.status.last_job, schedule.status.at
    if schedule.definition is None or schedule.definition.one_at_a_time:
        title, query = _("Last jobs"), {"key": overlap_key(schedule.row.id)}
        ids = generations.job_ids_with_key(
            query["key"], last and last.queue, limit=MAX_JOBS, using=visible.db
        )
        if not request.user.has_perm(VIEW_PAYLOAD):  # the filter by key needs that permission
            query = {"job": schedule.job_name}
    else:
        title, query = _("Last jobs of this name"), {"job": schedule.job_name}
        plan = PaginationPlan(unindexed=name_equals(schedule.job_name))
        ids = [job.pk for job in read_page(visible, plan, size=MAX_JOBS).rows]
    ids += filter(None, [schedule.row.job_id])
    tasks = tasks_sent_by(ids, using=visible.db)
    if task := schedule.status.sent_task:
        query = {"job": task.name}
    ids = [tasks.get(job_id, job_id) for job_id in ids]
    found = list(visible.filter(pk__in=ids).order_by("-enqueued_at", "-pk"))
    if not found:
        return None
    details = job_admin.load_row_details(request, found)
    return Table(
        title,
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
        more=link_or_text(admin_url("job_changelist", site=schedule.site, query=query), _("All jobs")),
    )
