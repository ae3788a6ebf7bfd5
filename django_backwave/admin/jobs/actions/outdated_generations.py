"""Warns about outdated jobs before they are requeued or run again.

A job is outdated if a newer job has the same unique key. Running it could overwrite the newer job's work.
"""

from __future__ import annotations

from collections.abc import Collection
from heapq import nlargest
from typing import Any
from uuid import UUID

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common import display
from django_backwave.admin.common.links import job_link
from django_backwave.admin.common.table import TEXT_COLUMN, Table
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.actions.confirm import changeable_by
from django_backwave.admin.jobs.changelist import list_cells
from django_backwave.admin.jobs.detail import key_panel
from django_backwave.admin.jobs.operations import REQUEUE, RUN_AGAIN, Operation
from django_backwave.base.durations import NO_VALUE
from django_backwave.conf import jobs_database
from django_backwave.models import Job
from django_backwave.monitoring.reads.ready_phases import phases_of
from django_backwave.store.operate import outdated_generations
from django_backwave.store.reads import generations

#: The maximum number of rows in the table.
MAX_ROWS = 10


def outdated_jobs_table_for_operation(
    request: HttpRequest, model_admin: BaseJobAdmin, operation: Operation, job_ids: Collection[UUID]
) -> Table | None:
    """Return a table of the jobs that the operation would rerun although a newer job has the same key."""
    if operation not in (REQUEUE, RUN_AGAIN):
        return None
    return outdated_jobs_table(request, model_admin, _keyed_job_ids(request, model_admin, operation, job_ids))


def would_requeue_outdated_job(
    request: HttpRequest, model_admin: BaseJobAdmin, job_ids: Collection[UUID]
) -> bool:
    """Whether a newer job has the key of one of the given jobs that a requeue applies to."""
    keyed = _keyed_job_ids(request, model_admin, REQUEUE, job_ids)
    return bool(outdated_generations.find_outdated(keyed, using=jobs_database()))


def _keyed_job_ids(
    request: HttpRequest, model_admin: BaseJobAdmin, operation: Operation, job_ids: Collection[UUID]
) -> list[UUID]:
    jobs = model_admin.get_queryset(request).filter(
        changeable_by(operation), pk__in=job_ids, key__isnull=False
    )
    return list(jobs.order_by().values_list("pk", flat=True))


def outdated_jobs_table(
    request: HttpRequest, model_admin: BaseJobAdmin, job_ids: Collection[UUID]
) -> Table | None:
    """Return a table of those given jobs whose key has a newer job, or None if there are none.

    A job is listed even if the newer job is about to be requeued too. Requeues are committed in batches, so
    the newer job may finish before the older one is requeued.
    """
    using, site = jobs_database(), model_admin.admin_site.name
    newest = outdated_generations.find_outdated(job_ids, using=using)
    if not newest:
        return None
    visible: Any = model_admin.get_queryset(request)
    shown = visible.filter(pk__in=nlargest(MAX_ROWS, newest)).defer(*model_admin.list_defer)
    jobs = list(shown.order_by("-pk"))
    details = model_admin.load_row_details(request, jobs)
    newer_ids = visible.filter(pk__in=[newest[job.pk] for job in jobs]).values_list("pk", flat=True)
    newer_jobs = generations.jobs_by_id(newer_ids, using=using)
    phases = phases_of(newer_jobs.values(), using=using)
    newer = {
        pk: format_html("{} {}", job_link(pk, site), display.state_badge(job, phases.get(pk)))
        for pk, job in newer_jobs.items()
    }
    title = ngettext(
        "%(count)s job is older than its key's newest job",
        "%(count)s jobs are older than their keys' newest jobs",
        len(newest),
    )
    return Table(
        title % {"count": f"{len(newest):,}"},
        {_("Job"): TEXT_COLUMN, _("Name"): TEXT_COLUMN, _("Newest job of its key"): TEXT_COLUMN},
        [
            (
                job_link(job.pk, site),
                list_cells.name_cell(job, details[job.pk]),
                newer.get(newest[job.pk]) or _render_pruned_newest_generation(job),
            )
            for job in jobs
        ],
        more=_("These are the latest %(count)d.") % {"count": MAX_ROWS} if len(newest) > MAX_ROWS else "",
    )


def _render_pruned_newest_generation(job: Job) -> str:
    """Render the final state of the newest job with this job's key, if that job was pruned.

    Return a dash if it still exists, which means that it is hidden from this user.
    """
    row = generations.key_row(job.queue, job.key or "", using=jobs_database())
    return key_panel.render_pruned_generation(row) if row and row.settled_as is not None else NO_VALUE
