"""Predicts which jobs a change of many jobs would leave alone, so that a confirmation doesn't count them.

These reads take no lock. The change decides again under each job's lock.
"""

from collections.abc import Collection
from itertools import batched
from uuid import UUID

from django.db.models import Q

from django_backwave.core.actions import RequeueResult, RescheduleResult
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.states import WAITING
from django_backwave.store import sequences
from django_backwave.store.database import clock
from django_backwave.store.enqueue.unique import existing_jobs
from django_backwave.store.latches import queries
from django_backwave.store.operate import expiries, outdated_generations


def predict_for_requeue(
    job_ids: Collection[UUID], *, spare_expired: bool = True, using: str
) -> dict[UUID, RequeueResult]:
    """Return the result of each ended job that a requeue of all of them together would not change.

    ``spare_expired`` is true for a requeue by filter, and false for one by id.
    """
    busy, older = existing_jobs.find_blocked_by_key(job_ids, using=using)
    refused = dict.fromkeys(older, RequeueResult.OUTDATED) | dict.fromkeys(busy, RequeueResult.KEY_BUSY)
    now = clock.read(using)
    for batch in batched(job_ids, queries.BATCH_SIZE):
        expired = expiries.find_expired_by(batch, now, lock=False, using=using) if spare_expired else ()
        newest = outdated_generations.find_outdated(batch, using=using)
        superseded = outdated_generations.find_superseded(newest, using=using)
        placeholders = queries.jobs_by_id(batch, using).filter(attempt=LAST_ATTEMPT)
        refused |= dict.fromkeys(expired, RequeueResult.EXPIRED)
        refused |= dict.fromkeys(superseded, RequeueResult.SUPERSEDED)
        refused |= dict.fromkeys(placeholders.values_list("pk", flat=True), RequeueResult.NOT_REQUEUEABLE)
    return refused


def predict_for_run_now(job_ids: Collection[UUID], *, using: str) -> dict[UUID, RescheduleResult]:
    """Return the result of each pending job that "run now" would leave waiting in its sequence."""
    is_waiting = Q(state=WAITING, lane=None, sequence__isnull=False)
    behind: list[UUID] = []
    for batch in batched(job_ids, queries.BATCH_SIZE):
        names = dict(queries.jobs_by_id(batch, using).filter(is_waiting).values_list("pk", "sequence"))
        behind += names.keys() - sequences.find_waiting_heads(map(str, names.values()), using=using)
    return dict.fromkeys(behind, RescheduleResult.IN_SEQUENCE)
