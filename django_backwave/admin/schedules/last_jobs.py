"""The table of the last jobs on a schedule's page."""

from collections.abc import Iterator
from uuid import UUID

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
from django_backwave.base import tenants
from django_backwave.client.arguments.type_tags import parse_payload
from django_backwave.core.text.jsontext import encode_json
from django_backwave.core.text.user_input import find_job_ids
from django_backwave.features.schedules.beat_tasks import tasks_sent_by
from django_backwave.features.schedules.decide import overlap_key
from django_backwave.features.schedules.occurrence import OccurrenceOption
from django_backwave.features.schedules.schedule import Schedule
from django_backwave.models import Action, Job
from django_backwave.store.reads import generations

#: The number of jobs in the table.
MAX_JOBS = 10

#: The most jobs whose arguments are compared with the schedule's.
MAX_COMPARED_JOBS = 200


def last_jobs_table(
    request: HttpRequest, schedule: ScheduleDisplay, actions: list[Action], site: AdminSite
) -> Table | None:
    """Return a table of the schedule's recent jobs that the user may see, or None if there are none.

    A job doesn't record which schedule enqueued it. The audit log has the jobs of *Run now*, and a schedule
    that runs one job at a time gives its jobs a common key. Other schedules' jobs are found by their call.
    """
    job_admin = site.is_registered(Job) and site.get_model_admin(Job)
    if not (isinstance(job_admin, JobAdmin) and job_admin.has_view_permission(request)):
        return None
    visible = job_admin.get_queryset(request).defer(*job_admin.list_defer)
    definition, now = schedule.definition, schedule.status.at
    ids = [*_jobs_with_overlap_key(schedule, visible.db), *_jobs_of_run_now(actions)]
    title, query = _("Last jobs"), {"job": schedule.job_name}
    if definition is None or definition.one_at_a_time:
        ids += filter(None, [schedule.row.job_id])
        if request.user.has_perm(VIEW_PAYLOAD):  # the filter by key needs that permission
            query = {"key": overlap_key(schedule.row.id)}
    else:
        title = _("Last jobs with these arguments")
        ids += _jobs_with_same_call(definition, schedule.row.job_id, visible.db)
    tasks = tasks_sent_by(ids, using=visible.db)
    if task := schedule.status.sent_task:
        query = {"job": task.name}
    ids = [tasks.get(job_id, job_id) for job_id in ids]
    found = list(visible.filter(pk__in=ids).order_by("-enqueued_at", "-pk")[:MAX_JOBS])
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


def _jobs_with_overlap_key(schedule: ScheduleDisplay, using: str) -> Iterator[UUID]:
    """Yield the newest jobs with the schedule's own key, also those from before a change of queue or name."""
    last, former_ids = schedule.status.last_job, schedule.definition.former_ids if schedule.definition else []
    for key in map(overlap_key, [schedule.row.id, *former_ids]):
        for queue in generations.queues_with_key(key, using=using) | ({last.queue} if last else set()):
            yield from generations.job_ids_with_key(key, queue, limit=MAX_JOBS, using=using)


def _jobs_of_run_now(actions: list[Action]) -> list[UUID]:
    details = [each.detail or "" for each in actions if (each.verb, each.result) == ("run_now", "enqueued")]
    return list(find_job_ids(" ".join(details))[0])


def _jobs_with_same_call(definition: Schedule, last_id: UUID | None, using: str) -> list[UUID]:
    """Return the recent jobs that have the schedule's call, except those known to come from elsewhere."""
    jobs = Job.objects.using(using).only("key", "payload", "headers")
    plan = PaginationPlan(unindexed=name_equals(definition.task.job_name))
    candidates = [
        *read_page(jobs, plan, size=MAX_COMPARED_JOBS).rows,
        *jobs.filter(pk__in=[last_id] if last_id else []),
    ]
    ids = {job.pk for job in candidates if _has_call_of(definition, job)}
    if definition.task.key is None and last_id:  # with a key, it may be a job that has blocked the schedule
        ids.add(last_id)
    by_hand = Action.objects.using(using).filter(job_id__in=ids, verb="enqueue", result="enqueued")
    return list(ids.difference(by_hand.values_list("job_id", flat=True)))


def _has_call_of(definition: Schedule, job: Job) -> bool:
    """Whether a job has a schedule's tenant and arguments, and no schedule's overlap key."""
    if (job.key or "").startswith(overlap_key("")) or tenants.of_job(job) != definition.tenant:
        return False
    try:
        call = parse_payload(encode_json(job.payload))
    except ValueError:
        return False
    occurrence = definition.occurrence and OccurrenceOption.parse(definition.occurrence).parameter
    kwargs = {name: value for name, value in call.kwargs.items() if name != occurrence}
    return list(call.args) == list(definition.args) and kwargs == definition.kwargs
