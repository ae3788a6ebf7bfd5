"""Logs that a part cancels its job. The job has begun, and no attempt is left that could log its end."""

import logging
from collections.abc import Collection
from typing import NamedTuple
from uuid import UUID

from django.db import transaction

from django_backwave.core.latches import IfFailed
from django_backwave.core.states import JobState
from django_backwave.core.steps import StepKind
from django_backwave.features.steps.store import marks
from django_backwave.logs import get_logger
from django_backwave.models import Job, Latch
from django_backwave.store.latches import queries

logger = get_logger("worker")


class _CancelledJob(NamedTuple):
    id: UUID
    name: str
    step: str
    if_failed: str


def log_jobs_cancelled_by_part(
    job_ids: Collection[UUID], parent_id: UUID, end: JobState | None, *, using: str
) -> None:
    """Once this transaction commits, log those of these locked jobs that wait for the parent as a part."""
    if not (jobs := _jobs_waiting_for_part(job_ids, parent_id, using)):
        return
    part = queries.jobs_by_id([parent_id], using)
    is_by_operator = end is JobState.CANCELLED and part.filter(cancel_requested_at__isnull=False).exists()

    def write_lines() -> None:
        for job in jobs:
            level = logging.INFO if is_by_operator or job.if_failed == IfFailed.CANCEL else logging.WARNING
            logger.log(
                level,
                "action=cancelled_by_part job=%s name=%s step=%s part=%s part_state=%s: the job's earlier "
                'work is not undone; to let its handler react, pass if_failed="run_anyway"',
                job.id,
                job.name,
                job.step,
                parent_id,
                "gone" if end is None else end.label,
            )

    transaction.on_commit(write_lines, using=using, robust=True)


def _jobs_waiting_for_part(job_ids: Collection[UUID], part_id: UUID, using: str) -> list[_CancelledJob]:
    waiting = Job.objects.using(using).filter(queries.WAITS_FOR_OTHER_JOBS, pk__in=job_ids)
    names = dict(waiting.only("name").readable().values_list("pk", "name"))
    unfinished = marks.step_marks(names, using).filter(kind=StepKind.WAIT_FOR, done_at=None).readable()
    latches = Latch.objects.using(using).filter(parent_id=part_id, child_id__in=names)
    found = {child_id: rest for child_id, *rest in latches.values_list("child_id", "pk", "if_failed")}
    jobs = []
    for mark in unfinished:
        step, (latch_id, if_failed) = marks.to_step_record(mark), found[mark.job_id]
        if latch_id in step.latch_ids:
            # The latch also says "cancel" once a dead part is due for pruning, so prefer the step's record.
            if_failed = step.detail.get("if_failed", if_failed)
            jobs.append(_CancelledJob(mark.job_id, names[mark.job_id], step.name, if_failed))
    return jobs
