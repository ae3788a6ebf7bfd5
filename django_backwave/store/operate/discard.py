"""Discards jobs that were given up and have been dealt with in another way.

A discarded job is CANCELLED, so everything that counts dead letters forgets it, and workers of earlier
releases know what to do with it. Only its cause tells it from other cancelled jobs.
"""

from collections.abc import Iterable
from datetime import datetime
from uuid import UUID

from django.db.models import Q

from django_backwave.core.actions import DiscardResult
from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.states import GIVEN_UP
from django_backwave.models import Action, Job
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.ends import discarding
from django_backwave.store.latches import shut
from django_backwave.store.operate import locks
from django_backwave.store.operate.actions import locked_states


def discard(
    job_ids: Iterable[UUID],
    *,
    note: str = "",
    matching: Q | None = None,
    actor: str = "",
    using: str,
    now: datetime | None = None,
) -> dict[UUID, DiscardResult]:
    """Make dead-lettered and quarantined jobs CANCELLED; return what that did to each one that exists.

    Other jobs don't change, nor do those that are no longer ``matching``. The next sweep tells the children,
    as after a cancel. Joins the caller's transaction, and records an Action even without an ``actor``.
    """
    ids = list(job_ids)
    with locks.of_jobs(ids, using=using):
        states = locked_states(ids, using, matching)
        going = {job_id for job_id, state in states.items() if state in GIVEN_UP}
        at = clock.instant(using, now)
        Job.objects.using(using).filter(pk__in=going, state__in=GIVEN_UP).update(**discarding(at, using))
        shut.end_holds(going, using=using)
        failpoint("discard: rows written")
        done = DiscardResult.DISCARDED
        values = {"at": at, "actor": actor[:ACTOR_LENGTH], "result": done.value, "detail": note or None}
        Action.objects.using(using).bulk_create(
            Action(verb="discard", job_id=job_id, **values) for job_id in sorted(going)
        )
    return {job_id: done if job_id in going else DiscardResult.NOT_DISCARDABLE for job_id in states}
