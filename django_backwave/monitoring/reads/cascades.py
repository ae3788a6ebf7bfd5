"""Counts the other jobs that a cancel, a discard or a requeue would change too."""

from collections.abc import Collection
from itertools import batched
from typing import NamedTuple
from uuid import UUID

from django_backwave.core.latches import HOLD, IfFailed
from django_backwave.core.states import GIVEN_UP, UNFINISHED, WAITING
from django_backwave.store.enqueue.unique import existing_jobs
from django_backwave.store.latches import descendants, queries, unblock
from django_backwave.store.operate import outdated_generations, refusals

#: A search for waiting descendants stops after this many jobs, or this many levels, which cost a query each.
MAX_DESCENDANTS = 10_000
MAX_LEVELS = 200


class DescendantCount(NamedTuple):
    """A number of descendants. ``exact`` is False if counting stopped at a bound, so there may be more."""

    number: int
    exact: bool = True


def count_descendants(verb: str, job_ids: Collection[UUID], *, using: str) -> DescendantCount:
    """Count the other jobs that a cancel or a discard would cancel, or that a requeue would restore."""
    count = {
        "cancel": count_cancelled_by_cancel,
        "discard": count_cancelled_by_discard,
        "requeue": count_restored_by_requeue,
    }.get(verb)
    return count(job_ids, using=using) if count else DescendantCount(0)


def count_cancelled_by_cancel(job_ids: Collection[UUID], *, using: str) -> DescendantCount:
    """Count the other jobs that would be cancelled because these jobs are."""
    return _count_waiting_descendants(job_ids, UNFINISHED, (IfFailed.WAIT, IfFailed.CANCEL), using)


def count_cancelled_by_discard(job_ids: Collection[UUID], *, using: str) -> DescendantCount:
    """Count the jobs that would be cancelled if these dead letters were discarded, and not done by hand."""
    return _count_waiting_descendants(job_ids, GIVEN_UP, (IfFailed.WAIT, HOLD), using)


def count_restored_by_requeue(job_ids: Collection[UUID], *, using: str) -> DescendantCount:
    """Count the other jobs that would be requeued because these jobs are."""
    if not (found := set(descendants.cancelled_descendants(job_ids, using=using)).difference(job_ids)):
        return DescendantCount(0)
    newest = outdated_generations.find_outdated(job_ids, using=using)
    superseded = outdated_generations.find_superseded(newest, using=using)
    parents = set(job_ids).difference(superseded, *existing_jobs.find_blocked_by_key(job_ids, using=using))
    found -= refusals.predict_for_requeue(found, using=using).keys()
    found -= outdated_generations.find_outdated(found, using=using).keys()
    return DescendantCount(len(descendants.restorable_jobs(found, requeued=parents, using=using)))


def _count_waiting_descendants(
    job_ids: Collection[UUID], states: Collection[int], if_failed: Collection[str], using: str
) -> DescendantCount:
    level = {pk for pk, state in queries.states_by_id(job_ids, using).items() if state in states}
    seen, number = set(level), 0
    for _ in range(MAX_LEVELS):
        batches = batched(level, queries.BATCH_SIZE)
        children = [_children_cancelled_with(batch, if_failed, using) for batch in batches]
        level = set[UUID]().union(*children) - seen
        seen |= level
        number += len(level)
        if not level:
            return DescendantCount(number)
        if number >= MAX_DESCENDANTS:
            break
        if_failed = (IfFailed.WAIT, IfFailed.CANCEL)
    return DescendantCount(number, exact=False)


def _children_cancelled_with(
    parent_ids: Collection[UUID], if_failed: Collection[str], using: str
) -> set[UUID]:
    latches = queries.shut_latches(using).filter(parent_id__in=parent_ids, if_failed__in=if_failed)
    waiting = latches.alias(state=queries.related_job_column("child_id")).filter(state=WAITING)
    rows = waiting.values_list(*unblock.LatchRow._fields, unblock.wait_step_of_child())
    found = {unblock.LatchRow._make(columns): wait_step for *columns, wait_step in rows}
    with_parts = {each.child_id for each, wait_step in found.items() if wait_step is not None}
    return {each.child_id for each in unblock.cancelling_latches(list(found), with_parts, using)}
