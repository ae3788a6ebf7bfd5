"""Refuses a ``wait_for()`` that would make jobs wait for each other.

``after=`` can't form a cycle, because its child is a new job. A step can, as it may wait for any job.
Two such steps can't see each other's uncommitted latches, so they take turns from the check to the commit.

Most steps need neither the check nor the lock. If each part is locked by the step's transaction and has no
parents, none can begin a wait before that transaction commits, and its own check then sees these latches.

A snapshot would hide the other step's latches. So at a strict isolation level each step checks after its
commit instead, and at least the later one sees both.
"""

from collections.abc import Collection, Iterator
from itertools import batched
from uuid import UUID

from django.db.models import QuerySet

from django_backwave.core.latches import BY_HAND
from django_backwave.core.states import SUCCEEDED
from django_backwave.exceptions import InvalidJob
from django_backwave.features.steps.store.marks import take_named_lock
from django_backwave.models import Latch
from django_backwave.store.database import isolation
from django_backwave.store.latches import queries
from django_backwave.store.settle.atomic import raise_busy_if_locked, set_row_lock_timeouts

_LOCK_NAME = "wait_for"

#: A latch with any other ``ended_as`` is shut, or can be shut again by a requeue.
_OPEN_FOR_GOOD = (SUCCEEDED, BY_HAND)


def refuse_circular_wait(job_id: UUID, new_latches: QuerySet[Latch], *, using: str) -> None:
    """Raise InvalidJob if a job's uncommitted latches lead back to it. Raises DatabaseBusy."""
    # A latch is fresh if its part could not be locked, for example because it is running.
    is_fresh = dict(new_latches.exclude(ended_as__in=_OPEN_FOR_GOOD).values_list("parent_id", "fresh"))
    if job_id in is_fresh:
        raise InvalidJob(
            f"The job {job_id} is this job itself. If the part has a key, make it differ from this job's."
        )
    if isolation.is_in_strict_work(using):
        return
    if not any(is_fresh.values()) and not any(_children_and_parents(is_fresh, using)):
        return
    set_row_lock_timeouts(using)
    with raise_busy_if_locked():
        take_named_lock(_LOCK_NAME, using=using)
    refuse_parts_that_wait_for(job_id, is_fresh, using=using)


def refuse_parts_that_wait_for(job_id: UUID, part_ids: Collection[UUID], *, using: str) -> None:
    """Raise InvalidJob if one of these parts waits for the job, directly or not."""
    if part_id := _find_part_waiting_for(job_id, part_ids, using):
        raise InvalidJob(
            f"The job {part_id} waits for this job, so neither would ever end. Leave it out of the parts."
        )


def _find_part_waiting_for(job_id: UUID, part_ids: Collection[UUID], using: str) -> UUID | None:
    """Search the parts' ancestors for a job, and return the part from which it was reached."""
    reached_from = level = {pk: pk for pk in part_ids}
    while level and job_id not in reached_from:
        pairs = _children_and_parents(level, using)
        level = {parent: reached_from[child] for child, parent in pairs if parent not in reached_from}
        reached_from.update(level)
    return reached_from.get(job_id)


def _children_and_parents(child_ids: Collection[UUID], using: str) -> Iterator[tuple[UUID, UUID]]:
    # An ordering latch doesn't count: the sweep opens it once the key's older job has steps and is waiting.
    latches = Latch.objects.using(using).exclude(ended_as__in=_OPEN_FOR_GOOD)
    for batch in batched(child_ids, queries.BATCH_SIZE):
        found = latches.filter(child_id__in=batch).exclude(queries.is_ordering_latch())
        yield from found.values_list("child_id", "parent_id")
