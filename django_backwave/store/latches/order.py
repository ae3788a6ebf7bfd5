"""Latches that only order two generations of a key, so that a replacement's arguments run last.

To workers of 0.4 such a latch must look like any other with "run_anyway". So a second latch of the same pair
marks it, with ORDER, which is open from the start. The older job is no parent of the newer one.

An enqueue only writes these latches, because it must not lock a job that runs. The sweep then cancels an
older job whenever that waits to be tried again, whoever has ended its attempt.
"""

from collections.abc import Collection, Sequence
from datetime import datetime
from uuid import UUID

from django.db.models import Exists, OuterRef, QuerySet
from django.db.models.functions import Coalesce

from django_backwave.base.internal_signals import cut_short
from django_backwave.core.latches import BY_HAND, ORDER, IfFailed, Parent
from django_backwave.core.outcome import SUPERSEDED_CAUSE
from django_backwave.core.states import PENDING, WAITING, JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Latch, Mark
from django_backwave.store import ends
from django_backwave.store.database import clock
from django_backwave.store.database.locking import writing
from django_backwave.store.latches import rows, shut, unblock


def after_older(job: NewJob, older: Sequence[UUID], *, using: str) -> NewJob:
    """Write the latches of a new job to older generations of its key, and return the job to insert."""
    left_out = _in_steps(older, using) | {parent.id for parent in job.after}
    if not (ids := [pk for pk in older if pk not in left_out]):
        return job
    child = job._replace(after=tuple(map(Parent, ids)), if_failed=IfFailed.RUN_ANYWAY)
    waits = shut.for_new([child], savepoint=True, using=using)
    marks = (Latch(parent_id=pk, child_id=job.id, if_failed=ORDER, ended_as=BY_HAND) for pk in ids)
    Latch.objects.using(using).bulk_create(marks)
    return job._replace(state=WAITING, lane=None) if waits else job


def make_way(job_ids: Collection[UUID], *, using: str, now: datetime | None) -> bool:
    """End the wait for those of these jobs that wait to go on; return whether there were any.

    One with steps goes on beside its replacement. Any other is cancelled, unless it has children, who would
    be cancelled with it. Jobs that somebody has locked are left to the next sweep.
    """
    if not job_ids or not (found := _in_the_way(job_ids, using)):
        return False
    with writing(using):
        mine = _in_the_way(rows.lock_free(found, using), using)
        beside, at = _in_steps(mine, using), clock.instant(using, now)
        latches = rows.shut(using).filter(rows.only_orders(), parent_id__in=beside)
        children = rows.lock_free(list(latches.values_list("child_id", flat=True)), using)
        shut.change(latches.filter(child_id__in=children), using, ended_as=BY_HAND)
        unblock.free(children, at, using)
        if stale := mine - beside:
            rows.jobs(stale, using).update(**ends.ended(JobState.CANCELLED, SUPERSEDED_CAUSE, at, using))
            cut_short.send(None, job_ids=list(stale), using=using, killed=False)
        return bool(children or stale)


def _in_the_way(job_ids: Collection[UUID], using: str) -> set[UUID]:
    """Return those jobs that have started and wait again, and that need not hold up their replacement."""
    marks = Latch.objects.using(using).filter(parent_id__in=job_ids, ended_as=BY_HAND, if_failed=ORDER)
    if not (older := set(marks.values_list("parent_id", flat=True))):
        return set()
    started = rows.jobs(older, using).filter(state__in=PENDING, attempt__gt=Coalesce("unstarted", 0))
    holding = rows.shut(using).alias(state=rows.column_of("child_id")).filter(state=WAITING)
    holding = holding.filter(parent_id=OuterRef("pk"))
    needless = ~Exists(holding.exclude(rows.only_orders())) | Exists(_steps(using).filter(job=OuterRef("pk")))
    return set(
        started.filter(Exists(holding.filter(rows.only_orders())), needless).values_list("pk", flat=True)
    )


def _in_steps(job_ids: Collection[UUID], using: str) -> set[UUID]:
    """Return those jobs that have recorded a step. They may wait for days, and must not stop halfway."""
    return set(_steps(using).filter(job_id__in=job_ids).values_list("job_id", flat=True).distinct())


def _steps(using: str) -> QuerySet[Mark]:
    return Mark.objects.using(using).filter(kind__isnull=False)
