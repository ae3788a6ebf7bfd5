"""Discards dead letters that an operator has dealt with in another way.

A discarded job is CANCELLED, so it no longer counts as a dead letter. Only its cause distinguishes it from
other cancelled jobs.
"""

from collections.abc import Collection, Iterable
from datetime import datetime
from uuid import UUID

from django.db.models import Q

from django_backwave.core.actions import DiscardResult
from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.states import GIVEN_UP
from django_backwave.models import Action, Job
from django_backwave.store import sequences
from django_backwave.store.common.end_columns import columns_for_discard
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.latches import add
from django_backwave.store.operate import locks
from django_backwave.store.operate.actions import (
    lock_states_and_sequences,
    lock_with_descendants,
    requeue_descendants,
)


def discard(
    job_ids: Iterable[UUID],
    *,
    note: str = "",
    done: bool | None = None,
    among: Collection[int] = GIVEN_UP,
    matching: Q | None = None,
    actor: str = "",
    using: str,
    now: datetime | None = None,
) -> dict[UUID, DiscardResult]:
    """Make dead-lettered and quarantined jobs CANCELLED, and return the result for each job that exists.

    Other jobs don't change, nor do those that are no longer ``matching``. The next sweep treats the children
    as after a success if ``done`` is true, and otherwise as after a cancel. Joins the caller's transaction,
    and records an Action even without an ``actor``.
    """
    ids = list(job_ids)
    with lock_with_descendants(ids, using=using, now=now) if done else locks.lock_jobs(ids, using=using):
        states, sequence_names = lock_states_and_sequences(ids, using, matching)
        to_discard = {job_id for job_id, state in states.items() if state in among}
        at = clock.current_time(using, now)
        Job.objects.using(using).filter(pk__in=to_discard, state__in=among).update(
            **columns_for_discard(at, using, done=bool(done))
        )
        if done:
            requeue_descendants(to_discard, actor=actor, using=using, now=now)
        else:
            add.make_children_cancellable(to_discard, using=using)
        sequences.advance_in_any_transaction(sequence_names.values(), using=using, now=now)
        failpoint("discard: rows written")
        result = "done by hand" if done else DiscardResult.DISCARDED.value
        values = {"at": at, "actor": actor[:ACTOR_LENGTH], "result": result, "detail": note or None}
        Action.objects.using(using).bulk_create(
            Action(verb="discard", job_id=job_id, **values) for job_id in sorted(to_discard)
        )
    return {
        id: DiscardResult.DISCARDED if id in to_discard else DiscardResult.NOT_DISCARDABLE for id in states
    }
