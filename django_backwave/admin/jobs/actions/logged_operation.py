"""Runs an operation for a user of the admin, and records it in Django's admin log."""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any, cast
from uuid import UUID

from django.contrib.admin.models import CHANGE, LogEntry
from django.http import HttpRequest

from django_backwave.admin.jobs.actions.operation_messages import report_other_jobs
from django_backwave.admin.jobs.actions.stale_confirmations import find_ended_again, recheck_options
from django_backwave.admin.jobs.operations import (
    Operation,
    OperationResult,
    StaleResult,
    actor_of,
    result_enum_of,
)
from django_backwave.conf import jobs_database
from django_backwave.models import Job
from django_backwave.operations.effects import predict_effects


def run_operation(
    request: HttpRequest, operation: Operation, job_ids: Sequence[UUID], **options: Any
) -> Mapping[UUID, OperationResult]:
    """Run an operation on jobs, and write Django's admin log. Return the result for each existing job."""
    using, spared = jobs_database(), find_ended_again(request.POST, operation, job_ids)
    job_ids = [job_id for job_id in job_ids if job_id not in spared]
    options |= recheck_options(request.POST, operation)
    effects = predict_effects(operation.verb, job_ids, options, for_answer=True, using=using)
    outcomes = operation.run(job_ids, actor=actor_of(request), using=using, **options)
    spared |= find_ended_again(request.POST, operation, set(job_ids) - outcomes.keys())
    results = {job_id: result_enum_of(outcome) for job_id, outcome in outcomes.items()}
    write_admin_log(request, operation, results)
    report_other_jobs(request, job_ids, results, effects.not_covered_by(operation.verb, results))
    of_chosen = {id: outcomes[id] for id in job_ids if id in outcomes}
    return of_chosen | dict.fromkeys(spared, StaleResult.ENDED_AGAIN)


def write_admin_log(request: HttpRequest, operation: Operation, results: Mapping[UUID, Enum]) -> None:
    """Write an entry to Django's admin log for each job that was changed."""
    using = jobs_database()
    for result, line in operation.log_messages.items():
        changed = [job_id for job_id, job_result in results.items() if job_result is result]
        if changed:
            jobs = Job.objects.using(using).filter(pk__in=changed).only("pk", "name").order_by("pk")
            LogEntry.objects.log_actions(cast("int", request.user.pk), jobs, CHANGE, str(line))
