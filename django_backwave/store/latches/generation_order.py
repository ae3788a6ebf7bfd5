"""Latches that only order two generations of a key, so that a replacement's arguments run last.

Each is stored as an ordinary "run_anyway" latch. A second latch for the same two jobs, with ORDER and already
open, marks it. The older job doesn't count as a parent. This form can't change, because the stored latches
of waiting jobs have it.

An enqueue only writes these latches, because it must not lock a job that runs. The sweep then cancels an
older job that waits to be tried again, but only once its replacement is due and has not expired. Until then
the older job keeps its retries: a replacement that is due next month does not do this month's work.
"""

from collections.abc import Collection, Sequence
from datetime import datetime
from uuid import UUID

from django.db.models import Exists, Expression, OuterRef, Q, QuerySet
from django.db.models.functions import Coalesce

from django_backwave.base.internal_signals import jobs_cut_short
from django_backwave.base.timestamps import to_utc
from django_backwave.core.latches import BY_HAND, ORDER, IfFailed, Parent
from django_backwave.core.outcome import SUPERSEDED_CAUSE
from django_backwave.core.states import PENDING, WAITING, JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Latch, Mark
from django_backwave.store.common import end_columns
from django_backwave.store.database import clock
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.latches import add, queries, unblock


def latch_to_older_generations(job: NewJob, older: Sequence[UUID], *, using: str) -> NewJob:
    """Make a new job wait for the ``older`` jobs of its key, and return the job as it must be inserted."""
    left_out = _jobs_with_steps(older, using) | {parent.id for parent in job.after}
    if not (ids := [pk for pk in older if pk not in left_out]):
        return job
    child = job._replace(after=tuple(map(Parent, ids)), if_failed=IfFailed.RUN_ANYWAY, ended_parents=())
    waits = add.latch_new_jobs([child], savepoint=True, using=using)
    markers = (Latch(parent_id=pk, child_id=job.id, if_failed=ORDER, ended_as=BY_HAND) for pk in ids)
    Latch.objects.using(using).bulk_create(markers)
    return job._replace(state=WAITING, lane=None) if waits else job


def unblock_replacements(job_ids: Collection[UUID], *, using: str, now: datetime | None) -> bool:
    """Unblock the replacements of these jobs, which wait for a retry or to resume; return whether any was.

    A job with steps continues alongside its replacement. Any other job is cancelled once its replacement is
    due, unless it has children, which would be cancelled too. Locked jobs are left to the next sweep.
    """
    at = clock.current_time(using, now)
    if not job_ids or not (found := _jobs_blocking_replacements(job_ids, at, using)):
        return False
    with write_transaction(using):
        locked = _jobs_blocking_replacements(queries.lock_skipping_locked(found, using), at, using)
        with_steps = _jobs_with_steps(locked, using)
        latches = queries.shut_latches(using).filter(queries.is_ordering_latch(), parent_id__in=with_steps)
        children = queries.lock_skipping_locked(list(latches.values_list("child_id", flat=True)), using)
        add.set_ended_as(latches.filter(child_id__in=children), using, ended_as=BY_HAND)
        unblock.free_children(children, at, using)
        if stale := locked - with_steps:
            queries.jobs_by_id(stale, using).update(
                **end_columns.columns_for_end(JobState.CANCELLED, SUPERSEDED_CAUSE, at, using)
            )
            jobs_cut_short.send(None, job_ids=list(stale), using=using, killed=False)
        return bool(children or stale)


def next_replacement_due(after: datetime, *, using: str) -> datetime | None:
    """Return the next due time of a job that waits for the older job that it replaces.

    No index supports this query, so it can be slow.
    """
    latches = queries.shut_latches(using).filter(
        queries.is_ordering_latch(), child__state=WAITING, child__due_at__gt=after
    )
    return min(map(to_utc, latches.values_list("child__due_at", flat=True)), default=None)


def _jobs_blocking_replacements(job_ids: Collection[UUID], at: Expression, using: str) -> set[UUID]:
    """Return the jobs that have started, are pending again, and should no longer block their replacement."""
    markers = Latch.objects.using(using).filter(parent_id__in=job_ids, ended_as=BY_HAND, if_failed=ORDER)
    if not (older := set(markers.values_list("parent_id", flat=True))):
        return set()
    started = queries.jobs_by_id(older, using).filter(state__in=PENDING, attempt__gt=Coalesce("unstarted", 0))
    holding = (
        queries.shut_latches(using).alias(state=queries.related_job_column("child_id")).filter(state=WAITING)
    )
    holding = holding.filter(parent_id=OuterRef("pk"))
    replacements, children = (
        holding.filter(queries.is_ordering_latch()),
        holding.exclude(queries.is_ordering_latch()),
    )
    may_run_alongside = Exists(replacements) & Exists(_step_marks(using).filter(job=OuterRef("pk")))
    is_superseded = Exists(_due_and_unexpired(replacements, at)) & ~Exists(children)
    return set(started.filter(may_run_alongside | is_superseded).values_list("pk", flat=True))


def _due_and_unexpired(latches: QuerySet[Latch], at: Expression) -> QuerySet[Latch]:
    """Return the latches whose child could start now if the latch were open."""
    timed = latches.alias(
        due_at=queries.related_job_column("child_id", "due_at"),
        expires_at=queries.related_job_column("child_id", "expires_at"),
    )
    return timed.filter(Q(expires_at__isnull=True) | Q(expires_at__gt=at), due_at__lte=at)


def _jobs_with_steps(job_ids: Collection[UUID], using: str) -> set[UUID]:
    """Return the jobs that have recorded a step. Such jobs may wait for days, and must not stop halfway."""
    return set(_step_marks(using).filter(job_id__in=job_ids).values_list("job_id", flat=True).distinct())


def _step_marks(using: str) -> QuerySet[Mark]:
    return Mark.objects.using(using).filter(kind__isnull=False)
