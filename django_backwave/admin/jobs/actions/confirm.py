"""The page that confirms a discard, "Run again", "Run now", or the requeue of a job with a reused key."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum
from typing import Any
from uuid import UUID

from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common.links import job_link
from django_backwave.admin.common.table import Table
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.actions import run_now_waits, stale_confirmations
from django_backwave.admin.jobs.actions.continuing_sequences import find_continuing_sequences
from django_backwave.admin.jobs.actions.effect_warnings import confirmation_warning
from django_backwave.admin.jobs.changelist import list_cells
from django_backwave.admin.jobs.operations import DISCARD, REQUEUE, RUN_AGAIN, Operation
from django_backwave.client import discovery
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import NOTE_LENGTH
from django_backwave.core.states import GIVEN_UP, TERMINAL
from django_backwave.models import Job
from django_backwave.store.common.end_columns import DISCARDED
from django_backwave.store.operate import refusals, run_again
from django_backwave.store.operate.bulk import REQUEUEABLES

#: The hidden form field that tells a list action that the user has confirmed.
CONFIRMED_FIELD = "confirmed"


def needs_confirmation(operation: Operation, job: Job) -> bool:
    """Whether the operation is a discard or "Run again", and could change this job."""
    if operation is DISCARD:
        return job.state in GIVEN_UP
    return operation is RUN_AGAIN and job.key is not None and job.state in TERMINAL


def changeable_by(operation: Operation) -> Q:
    """Return the condition that a list's discard, requeue or "Run again" applies to a job."""
    if operation is DISCARD:
        return Q(state__in=GIVEN_UP)
    return REQUEUEABLES & ~DISCARDED if operation is REQUEUE else Q(state__in=TERMINAL, key__isnull=False)


def describe_left_out(operation: Operation, count: int) -> str:
    """Say why ``count`` selected jobs are not ``changeable_by`` the operation."""
    if operation is DISCARD:
        rule = _("Only dead-lettered and quarantined jobs can be discarded.")
    elif operation is REQUEUE:
        rule = _("The list requeues only dead letters, and cancelled jobs that were not discarded.")
    else:
        rule = _("Only finished jobs with a key can be run again. Requeue the others, or enqueue a copy.")
    text = ngettext("%(count)d selected job is left out.", "%(count)d selected jobs are left out.", count)
    return f"{text % {'count': count}} {rule}"


def predict_refusals(operation: Operation, job_ids: Collection[UUID]) -> Mapping[UUID, Enum]:
    """Return the result of each job that the operation would refuse, although it is ``changeable_by`` it."""
    if operation is REQUEUE:
        return refusals.predict_for_requeue(job_ids, spare_expired=False, using=jobs_database())
    if operation is RUN_AGAIN:
        return run_again.predict_refusals(job_ids, names=discovery.name_and_aliases, using=jobs_database())
    return {}


def run_now_page(
    request: HttpRequest, model_admin: BaseJobAdmin, job: Job, wait: run_now_waits.Wait, *, back: str
) -> HttpResponse:
    """Render the page that says what "Run now" does to the job's wait, and asks for confirmation."""
    title, effect, warning = run_now_waits.PAGE_TEXTS[wait]
    return model_admin.render(
        request,
        "confirm",
        str(title),
        effect=effect,
        warning=warning,
        button=_("Run now"),
        jobs=job_table_rows(request, model_admin, [job.pk]),
        verb="run_now",
        hidden=[(run_now_waits.SHOWN_FIELD, run_now_waits.wait_token(job, wait))],
        back=back,
    )


def confirmation_page(
    request: HttpRequest,
    model_admin: BaseJobAdmin,
    operation: Operation,
    job_ids: Collection[UUID],
    *,
    back: str,
    hidden: Collection[tuple[str, Any]] = (),
    old: Table | None = None,
) -> HttpResponse:
    """Render the page that lists the jobs, explains the operation's effect and asks for confirmation.

    The form posts to the current URL, with the ``hidden`` fields. ``old`` is a table of those selected jobs
    whose unique key has since been used by a newer job.
    """
    count, sequences = len(job_ids), None
    hidden = [*hidden, stale_confirmations.hidden_field(job_ids)]
    if operation is DISCARD:
        title = ngettext("Discard %(count)d job?", "Discard %(count)d jobs?", count)
        effect = _(
            "A dead-lettered or quarantined job is closed without running. It keeps its history, no longer "
            "counts as a dead letter, and Requeue all leaves it alone."
        )
        warning, button = confirmation_warning(operation, job_ids), _("Discard")
        selected = model_admin.get_queryset(request).filter(pk__in=job_ids).values_list("sequence", "state")
        names = [name for name, state in selected if name and state in GIVEN_UP]
        sequences = find_continuing_sequences(request, model_admin, names)
    elif operation is REQUEUE:
        title = ngettext("Requeue %(count)d job?", "Requeue %(count)d jobs?", count)
        effect = _(
            "Dead-lettered, quarantined and cancelled jobs run again, unless another job of their key is "
            "unfinished."
        )
        warning, button = confirmation_warning(operation, job_ids), _("Requeue")
    else:
        title = ngettext("Run %(count)d job again?", "Run %(count)d jobs again?", count)
        effect = _("The work of a finished job with a key is enqueued as a new generation.")
        warning, button = repeated_work_warning(), _("Run again")
    return model_admin.render(
        request,
        "confirm",
        title % {"count": count},
        effect=effect,
        warning=warning,
        button=button,
        jobs=job_table_rows(request, model_admin, job_ids),
        longest_note=NOTE_LENGTH if operation is DISCARD else None,
        old=old,
        sequences=sequences,
        verb=operation.verb,
        hidden=hidden,
        back=back,
    )


def repeated_work_warning() -> str:
    """Return the warning for each page that repeats a job's work as a new job."""
    return _(
        "Everything that it did is done again, also its finished steps: a customer who was charged is "
        "charged once more."
    )


def job_table_rows(
    request: HttpRequest, model_admin: BaseJobAdmin, job_ids: Collection[UUID]
) -> list[tuple[Any, ...]]:
    """Return the id, name and state cells of each given job that the user may see."""
    visible: Any = model_admin.get_queryset(request)
    jobs = list(visible.filter(pk__in=job_ids).defer(*model_admin.list_defer).order_by("-pk"))
    details, site = model_admin.load_row_details(request, jobs), model_admin.admin_site.name
    return [
        (
            job_link(job.pk, site),
            list_cells.name_cell(job, details[job.pk]),
            list_cells.state_cell(job, details[job.pk]),
        )
        for job in jobs
    ]
