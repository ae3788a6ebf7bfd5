"""Finds the jobs that were cancelled only because of how a parent ended."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import batched
from uuid import UUID

from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, When

from django_backwave.core.latches import AFTER_CAUSE, BY_HAND, IfFailed, cancels_child
from django_backwave.core.states import CANCELLED, SUCCEEDED
from django_backwave.models import Job, Latch
from django_backwave.models.readable import Readable
from django_backwave.store.latches import queries

#: Matches jobs that were cancelled because a parent did not succeed. Their cause tells them apart from jobs
#: that an operator cancelled or discarded, or that expired.
CANCELLED_BY_PARENT = Q(state=CANCELLED, cause__startswith=AFTER_CAUSE)


def cancelled_descendants(parent_ids: Collection[UUID], *, using: str) -> list[UUID]:
    """Return all descendants of these jobs that were cancelled because a parent did not succeed."""
    latches = latches_of_cancelled_children(using)
    found, level = set[UUID](), parent_ids
    while level:
        batches = (latches.filter(parent_id__in=batch) for batch in batched(level, queries.BATCH_SIZE))
        level = {id for batch in batches for id in batch.values_list("child_id", flat=True)} - found
        found |= level
    return sorted(found)


def latches_of_cancelled_children(using: str) -> QuerySet[Latch]:
    """Return the latches whose children were cancelled because a parent did not succeed."""
    child = Job.objects.filter(pk=OuterRef("child_id")).values_list(Case(When(CANCELLED_BY_PARENT, then=1)))
    return _latches_needing_success(using).alias(is_cancelled=Subquery(child)).filter(is_cancelled=1)


def restorable_jobs(job_ids: Collection[UUID], *, requeued: Iterable[UUID] = (), using: str) -> list[UUID]:
    """Return the cancelled jobs that no parent would cancel again after a requeue, parents first.

    The parents in ``requeued`` count as requeued, whatever their state is now.
    """
    harmless = set(requeued)
    blockers: dict[UUID, set[UUID]] = {id: set() for id in job_ids}
    children = defaultdict[UUID, list[UUID]](list)
    state = Subquery(Job.objects.filter(pk=OuterRef("parent_id")).values_list(queries.state_for_children()))
    for batch in batched(job_ids, queries.BATCH_SIZE):
        latches = _latches_needing_success(using).filter(child_id__in=batch)
        rows = latches.values_list("child_id", "parent_id", "if_failed", state)
        for child, parent, if_failed, parent_state in rows:
            if parent in harmless:
                continue
            if parent_state in (None, CANCELLED) or cancels_child(if_failed, parent_state):
                blockers[child].add(parent)
                children[parent].append(child)
    free = [id for id in job_ids if not blockers[id]]
    for parent in free:  # the list grows during the loop
        for child in children[parent]:
            blockers[child].discard(parent)
            if not blockers[child]:
                free.append(child)
    return free


def _latches_needing_success(using: str) -> Readable[Latch]:
    """Return the latches whose children still need their parents' success."""
    latches = Latch.objects.using(using).exclude(if_failed=IfFailed.RUN_ANYWAY)
    return latches.exclude(ended_as__in=(SUCCEEDED, BY_HAND))
