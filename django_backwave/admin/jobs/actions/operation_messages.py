"""The messages that tell a user of the admin what an operation has done."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from typing import Any
from uuid import UUID

from django.contrib import messages
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.admin.jobs.actions.effect_warnings import describe_effects
from django_backwave.admin.jobs.operations import (
    REQUEUE,
    RESCHEDULE,
    RUN_NOW,
    Operation,
    OperationResult,
    StaleResult,
    result_enum_of,
)
from django_backwave.base.durations import NO_VALUE
from django_backwave.conf import jobs_database
from django_backwave.core.actions import (
    CancelResult,
    DiscardResult,
    RequeueResult,
    RescheduleResult,
    RunAgain,
    RunAgainResult,
)
from django_backwave.core.steps import StepKind
from django_backwave.features.steps.reads import current_waits
from django_backwave.models import Job
from django_backwave.operations.effects import Effects
from django_backwave.store.latches import queries
from django_backwave.store.operate.actions import CancelDetail

JOB_GONE_MESSAGE = gettext_lazy("Nothing was changed: the job no longer exists.")


def show_result_message(
    request: HttpRequest, operation: Operation, job_id: UUID, outcome: OperationResult | None, *, site: str
) -> None:
    """Show the result for one job, with links into this admin site."""
    if outcome is None:
        messages.warning(request, JOB_GONE_MESSAGE)
        return
    result = result_enum_of(outcome)
    level = messages.SUCCESS if result in operation.log_messages else messages.WARNING
    text = operation.result_messages[result]
    text = _format_run_again_message(text, outcome, site) if isinstance(outcome, RunAgain) else text
    if result is CancelResult.CANCELLED and _has_been_started(job_id):
        text = _("The job was cancelled and will not run again. What its earlier attempts did is not undone.")
    elif result is RescheduleResult.RESCHEDULED and (wait := _describe_wait(operation, job_id)):
        text = f"{text} {wait}"
    messages.add_message(request, level, text)


def _describe_wait(operation: Operation, job_id: UUID) -> str:
    """Say what a new due time means for the job's wait, if it has one."""
    using = jobs_database()
    step = current_waits([job_id], using=using).get(job_id)
    if step and step.kind == StepKind.RECEIVE:
        return _("That doesn't end its wait for an event: it continues when that is sent, or the time is up.")
    if step and operation is RESCHEDULE:
        return _("Its sleep ends at that time.")
    if (
        operation is RUN_NOW
        and queries.jobs_by_id([job_id], using).filter(queries.WAITS_FOR_OTHER_JOBS).exists()
    ):
        return _("It still waits for an earlier job.")
    return ""


def _has_been_started(job_id: UUID) -> bool:
    # Read this after the cancel, because the job may have run since the request loaded it.
    job = Job.objects.using(jobs_database()).only("attempt", "unstarted").filter(pk=job_id).first()
    return job is not None and job.start_number > 0


def _format_run_again_message(text: Any, outcome: RunAgain, site: str) -> str:
    """Fill a "Run again" message with the generation number and a link to that job."""
    job = NO_VALUE
    if outcome.job_id is not None:
        job = link_or_text(admin_url("job_change", outcome.job_id, site=site), outcome.job_id)
    return format_html(str(text), generation=outcome.generation, job=job)


def show_results_summary(
    request: HttpRequest, operation: Operation, outcomes: Iterable[OperationResult], *, selected: int
) -> None:
    """Show how many jobs had each result, such as "3 cancelled, 1 asked to stop, 2 already finished"."""
    counts = Counter(map(result_enum_of, outcomes))
    missing = selected - counts.total()
    parts = describe_result_counts(operation, counts)
    if missing:
        parts.append(ngettext("%(count)d not found", "%(count)d not found", missing) % {"count": missing})
    show_counts_message(request, operation, counts, parts)


def show_counts_message(
    request: HttpRequest, operation: Operation, counts: Counter[Enum], parts: Sequence[str]
) -> None:
    """Show the counts as a success message, or as a warning if nothing was changed."""
    changed = any(counts[result] for result in operation.log_messages)
    level = messages.SUCCESS if changed else messages.WARNING
    messages.add_message(request, level, _(", ").join(parts))


def describe_result_counts(operation: Operation, counts: Counter[Enum]) -> list[str]:
    """Return a phrase such as "3 cancelled" for each result that occurred."""
    return [
        _describe_result_count(result, counts[result])
        for result in operation.result_messages
        if counts[result]
    ]


def _describe_result_count(result: Enum, count: int) -> str:
    busy = ngettext(
        "%(count)d skipped because its key has an unfinished generation",
        "%(count)d skipped because their keys have an unfinished generation",
        count,
    )
    texts: dict[Enum, str] = {
        CancelResult.CANCELLED: ngettext("%(count)d cancelled", "%(count)d cancelled", count),
        CancelResult.ASKED_TO_STOP: ngettext("%(count)d asked to stop", "%(count)d asked to stop", count),
        CancelDetail.KEPT_CANCELLED: ngettext(
            "%(count)d already cancelled through a parent (whose requeue no longer restores it)",
            "%(count)d already cancelled through a parent (whose requeue no longer restores them)",
            count,
        ),
        CancelResult.ALREADY_FINISHED: ngettext(
            "%(count)d already finished", "%(count)d already finished", count
        ),
        RequeueResult.REQUEUED: ngettext("%(count)d requeued", "%(count)d requeued", count),
        RequeueResult.NOT_REQUEUEABLE: ngettext(
            "%(count)d cannot be requeued", "%(count)d cannot be requeued", count
        ),
        RequeueResult.KEY_BUSY: busy,
        RequeueResult.DISCARDED: ngettext(
            "%(count)d left alone because it was discarded (requeue it on its own page)",
            "%(count)d left alone because they were discarded (requeue each on its own page)",
            count,
        ),
        RequeueResult.SUPERSEDED: ngettext(
            "%(count)d left out because a newer job has taken over its work",
            "%(count)d left out because newer jobs have taken over their work",
            count,
        ),
        RequeueResult.OUTDATED: ngettext(
            "%(count)d left out because its key has a newer job",
            "%(count)d left out because their keys have newer jobs",
            count,
        ),
        RequeueResult.EXPIRED: ngettext(
            "%(count)d left out because it has expired (requeue it on its own page)",
            "%(count)d left out because they have expired (requeue each on its own page)",
            count,
        ),
        DiscardResult.DISCARDED: ngettext("%(count)d discarded", "%(count)d discarded", count),
        DiscardResult.NOT_DISCARDABLE: ngettext(
            "%(count)d neither dead-lettered nor quarantined",
            "%(count)d neither dead-lettered nor quarantined",
            count,
        ),
        RunAgainResult.ENQUEUED: ngettext(
            "%(count)d run again as a new generation", "%(count)d run again as new generations", count
        ),
        RunAgainResult.NO_KEY: ngettext(
            "%(count)d without a key (requeue it, or enqueue the work again)",
            "%(count)d without a key (requeue them, or enqueue the work again)",
            count,
        ),
        RunAgainResult.KEY_BUSY: busy,
        RunAgainResult.KEY_TAKEN: ngettext(
            "%(count)d whose key now belongs to jobs with another name",
            "%(count)d whose keys now belong to jobs with other names",
            count,
        ),
        RunAgainResult.PARENT_GONE: ngettext(
            "%(count)d whose parent has not succeeded", "%(count)d whose parents have not succeeded", count
        ),
        StaleResult.ENDED_AGAIN: ngettext(
            "%(count)d left alone because it has changed since your page was loaded",
            "%(count)d left alone because they have changed since your page was loaded",
            count,
        ),
    }
    return texts[result] % {"count": count}


def report_other_jobs(
    request: HttpRequest, chosen_ids: Collection[UUID], results: Mapping[UUID, Enum], effects: Effects
) -> None:
    """Show what an operation has done to jobs that were not chosen. Only a requeue has their results."""
    if of_descendants := Counter(results[job_id] for job_id in results.keys() - set(chosen_ids)):
        counts = _(", ").join(describe_result_counts(REQUEUE, of_descendants))
        messages.info(
            request,
            _("Jobs that had been cancelled because of an earlier one: %(counts)s.") % {"counts": counts},
        )
    if warning := describe_effects(effects):
        messages.warning(request, warning)
