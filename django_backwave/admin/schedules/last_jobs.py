"""The table of the last jobs on a schedule's page."""

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.filters import named
from django_backwave.admin.common.links import address, job_link, linked
from django_backwave.admin.common.paging import Walk, read_page
from django_backwave.admin.common.table import TEXT, Table
from django_backwave.admin.jobs import detail_page
from django_backwave.admin.jobs.list_cells import state_cell
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.admin.schedules.display import Shown, has_only_sent, sent_badge
from django_backwave.features.schedules.beat_tasks import tasks_sent_by
from django_backwave.features.schedules.decide import key_of
from django_backwave.models import Job
from django_backwave.store.reads import generations

#: The number of jobs in the table.
MOST = 10


def table(request: HttpRequest, schedule: Shown, site: AdminSite) -> Table | None:
    """Return a table of the schedule's recent jobs that the user may see, or None if there are none.

    Only a schedule's key distinguishes its jobs. Without that key, the table lists all jobs of the same name.
    """
    jobs = site.is_registered(Job) and site.get_model_admin(Job)
    if not (isinstance(jobs, JobAdmin) and jobs.has_view_permission(request)):
        return None
    visible = jobs.get_queryset(request).defer(*jobs.list_defer)
    last, now = schedule.status.last_job, schedule.status.at
    if schedule.definition is None or schedule.definition.one_at_a_time:
        title, query = _("Last jobs"), {"key": key_of(schedule.row.id)}
        ids = generations.with_key(query["key"], last and last.queue, limit=MOST, using=visible.db)
    else:
        title, query = _("Last jobs of this name"), {"job": schedule.job_name}
        walk = Walk(rest=named(schedule.job_name))
        ids = [job.pk for job in read_page(visible, walk, size=MOST).rows]
    ids += filter(None, [schedule.row.job_id])
    tasks = tasks_sent_by(ids, using=visible.db)
    if task := schedule.status.sent_task:
        query = {"job": task.name}
    ids = [tasks.get(job_id, job_id) for job_id in ids]
    found = list(visible.filter(pk__in=ids).order_by("-enqueued_at", "-pk"))
    if not found:
        return None
    details = jobs.details(request, found)
    return Table(
        title,
        dict.fromkeys((_("Job"), _("State"), _("Enqueued"), capfirst(_("run time or age"))), TEXT),
        [
            [
                job_link(job.pk, schedule.site),
                sent_badge() if has_only_sent(job) else state_cell(job, details[job.pk]),
                display.when(job.enqueued_at, now),
                detail_page.took(job, now, is_discarded=details[job.pk].is_discarded),
            ]
            for job in found
        ],
        more=linked(address("job_changelist", site=schedule.site, query=query), _("All jobs")),
    )
