"""Finds the children that won't start by themselves. Each query reads a bounded number of rows."""

from collections import Counter
from collections.abc import Collection
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import OuterRef, Q, Subquery

from django_backwave.base.durations import seconds_between
from django_backwave.core.latches import BLOCKING, HOLD, IfFailed, if_failed_values_affected_by
from django_backwave.core.states import GIVEN_UP, REQUEUEABLE, TERMINAL, WAITING
from django_backwave.models import Job
from django_backwave.monitoring.reads.backlog import QueueCounts
from django_backwave.monitoring.reads.waits import backdated, sequences
from django_backwave.monitoring.reads.waits.waiting_sample import WaitingSample
from django_backwave.store.latches import queries
from django_backwave.store.reads.queues import BoundedCount

#: The maximum number of workflow levels that are counted. Each level takes one statement.
MAX_WORKFLOW_LEVELS = 20


class StuckChildJobs(NamedTuple):
    """The jobs that still wait, although no unfinished parent blocks them.

    ``stranded`` jobs have no pending parent, or a parent that was deleted. ``unnotified`` maps each job whose
    parent has ended to the seconds since then. ``more`` means that not all waiting jobs were checked.
    """

    stranded: list[UUID]
    unnotified: dict[UUID, float]
    more: bool = False


def find_stuck_child_jobs(sampled: WaitingSample, at: datetime, *, using: str) -> StuckChildJobs:
    """Return those of the sampled jobs that nothing blocks any more."""
    waiting = Job.objects.using(using).filter(queries.WAITS_FOR_OTHER_JOBS)
    names = {job.sequence for job in sampled.jobs if job.sequence}
    unnotified = sequences.next_jobs_still_waiting(names, at, using=using)
    enqueued_at = {job.id: job.enqueued_at for job in sampled.jobs if not job.sequence}
    ids = list(enqueued_at)
    if not ids:
        return StuckChildJobs([], unnotified)
    shut = queries.shut_latches(using).alias(state=queries.related_job_column("parent_id"))
    due = Q()
    for state in sorted(TERMINAL):
        due |= Q(state=state.value, if_failed__in=if_failed_values_affected_by(state))
    # Read the latches and the job's state in one statement. With two, a job that a worker makes ready in
    # between would look stranded.
    sample: Any = waiting.filter(pk__in=ids).alias(
        shut=queries.any_latch_id(shut, "child_id"),
        lost=queries.any_latch_id(shut.filter(state=None, fresh=None), "child_id"),
    )
    stranded = sample.filter(Q(shut=None) | Q(lost__isnull=False)).values_list("pk", flat=True)
    ends = shut.filter(due, child_id__in=ids).annotate(
        end=queries.related_job_column("parent_id", "finished_at"),
        child_due_at=queries.related_job_column("child_id", "due_at"),
        child_state=queries.related_job_column("child_id"),
    )
    rows = ends.filter(child_state=WAITING).values_list("child_id", "end", "child_due_at")
    for child, end, due_at in rows[: max(len(ids), queries.BATCH_SIZE)]:
        # A child that was enqueued or requeued after its parent's end has waited only since then.
        waited = backdated.seconds_waited(due_at, enqueued_at[child], at)
        seconds = min(seconds_between(end or due_at, at), waited)
        unnotified[child] = max(seconds, unnotified.get(child, seconds))
    return StuckChildJobs(sorted(stranded), unnotified, sampled.more)


def count_jobs_behind_failures(*, limit: int, using: str, by: Collection[int] = REQUEUEABLE) -> QueueCounts:
    """Count, per queue, the jobs that wait for a parent or an earlier job of their sequence that has failed.

    ``by`` lists the states that count as failed.
    """
    latches = _latches_of_failed_parents(using, by).values("child_id", "queue")[: limit + 1]
    sql, params = latches.query.get_compiler(using).as_sql()
    with connections[using].cursor() as cursor:
        cursor.execute(
            f"SELECT queue, COUNT(DISTINCT child_id), COUNT(*) FROM ({sql}) held GROUP BY queue",
            params,
        )
        found = cursor.fetchall()
    counts = Counter({queue: jobs for queue, jobs, _ in found})
    rows_read = sum(row[2] for row in found)
    if GIVEN_UP.intersection(by):  # only dead letters block a sequence; cancelled jobs don't
        queues = sequences.entries_behind_dead_letters(using=using).values_list("queue", flat=True)[
            : limit + 1
        ]
        counts += Counter(queues)
        rows_read += len(queues)
    return QueueCounts(counts, rows_read > limit)


def job_ids_behind_failed_parents(queue: str, *, limit: int, using: str) -> list[UUID]:
    """Return some jobs of a queue that wait for a failed parent. A job is listed once per such parent."""
    return list(
        _latches_of_failed_parents(using).filter(queue=queue).values_list("child_id", flat=True)[:limit]
    )


def example_job_behind_failure(queue: str, *, using: str) -> UUID | None:
    """Return a job of a queue that waits for a failed parent, or behind a dead letter in its sequence."""
    found = job_ids_behind_failed_parents(queue, limit=1, using=using)
    found = (
        found
        or sequences.entries_behind_dead_letters(using=using)
        .filter(queue=queue)
        .values_list("job_id", flat=True)[:1]
    )
    return next(iter(found), None)


def count_descendants(
    job_ids: Collection[UUID], *, have_failed: bool, limit: int, using: str
) -> BoundedCount:
    """Count the jobs that wait for ``job_ids``, directly or indirectly. Reads about ``limit`` latches.

    ``have_failed`` means that these jobs have failed, and so block only the children that require a success.
    """
    holding = (
        queries.shut_latches(using).alias(state=queries.related_job_column("child_id")).filter(state=WAITING)
    )
    latches = holding.filter(if_failed__in=(IfFailed.WAIT, HOLD)) if have_failed else holding
    level, found, unread = set(job_ids), set[UUID](), limit
    if have_failed:
        found = set(
            sequences.entries_behind_dead_letters(by=job_ids, using=using).values_list("job_id", flat=True)[
                : limit + 1
            ]
        )
        if len(found) > limit:
            return BoundedCount(value=limit, more=True)
    for _ in range(MAX_WORKFLOW_LEVELS):
        ids = list(latches.filter(parent_id__in=level).values_list("child_id", flat=True)[: unread + 1])
        level = set(ids[:unread]).difference(found, job_ids)
        found |= level
        if len(ids) > unread or not level:
            return BoundedCount(value=len(found), more=len(ids) > unread)
        latches, unread = holding, unread - len(ids)
    return BoundedCount(value=len(found), more=True)


def _latches_of_failed_parents(using: str, states: Collection[int] = REQUEUEABLE) -> Any:
    """Return the latches by which jobs still wait for a failed parent, annotated with the child's ``queue``.

    The query starts from the parents. Starting from the children, the database would read all of them.
    """
    jobs = Job.objects.using(using)
    failed = jobs.filter(latching=BLOCKING, state__in=states).values("pk")
    waiting = jobs.filter(pk=OuterRef("child_id"), state=WAITING)
    latches = (
        queries.shut_latches(using)
        .filter(parent_id__in=failed)
        .annotate(queue=Subquery(waiting.values("queue")))
    )
    return latches.filter(queue__isnull=False)
