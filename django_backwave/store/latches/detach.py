"""Takes jobs out of their batches, so that a batch's child can go on although those parents are deleted."""

from collections import defaultdict
from collections.abc import Mapping, Set
from itertools import batched, chain
from uuid import UUID

from django.db.models.functions import Greatest

from django_backwave.core.bridge import DELIVER
from django_backwave.core.latches import BY_HAND, DETACHED_PARENT
from django_backwave.core.states import READY, RUNNING
from django_backwave.models import Latch, Mark
from django_backwave.store.database import clock
from django_backwave.store.database.locking import lock_rows
from django_backwave.store.latches import queries


def find_batch_latches(parent_ids: Set[UUID], *, using: str) -> dict[UUID, list[int]]:
    """Return the ids of these parents' latches, for each child that has another parent of the same name."""
    latches = Latch.objects.using(using).exclude(queries.is_ordering_latch())
    child_ids = {
        child
        for batch in batched(parent_ids, queries.BATCH_SIZE)
        for child in latches.filter(parent_id__in=batch).values_list("child_id", flat=True)
    }
    found = defaultdict[UUID, list[int]](list)
    leaving, staying = set[tuple[UUID, str]](), set[tuple[UUID, str]]()
    columns = "pk", "child_id", "parent_id", queries.related_job_column("parent_id", "name")
    for batch in batched(child_ids - parent_ids, queries.BATCH_SIZE):
        for pk, child, parent, name in latches.filter(child_id__in=batch).values_list(*columns):
            if parent in parent_ids:
                found[child].append(pk)
                leaving.add((child, name))
            else:
                staying.add((child, name))
    # An outbox's deliveries all have one name, and each still names its job's parents in its payload.
    return {child: found[child] for child, name in leaving & staying if name != DELIVER}


def find_begun_jobs(locked_states: Mapping[UUID, int], *, using: str) -> set[UUID]:
    """Return the jobs that are running, or have recorded a step. Those may have read their parents."""
    marks = lock_rows(Mark.objects.using(using).filter(job_id__in=locked_states), using=using)
    return {pk for pk, state in locked_states.items() if state == RUNNING} | set(
        marks.values_list("job_id", flat=True)
    )


def detach_latches(latch_ids_by_child: Mapping[UUID, list[int]], *, using: str) -> None:
    """Open latches of locked children, and make those children READY that have no shut latch left."""
    for batch in batched(chain(*latch_ids_by_child.values()), queries.BATCH_SIZE):
        latches = Latch.objects.using(using).filter(pk__in=batch)
        latches.update(parent_id=DETACHED_PARENT, ended_as=BY_HAND, fresh=None)
    # Use a locking read, because another parent may have ended since the caller's snapshot was taken.
    shut = lock_rows(queries.shut_latches(using).filter(child_id__in=latch_ids_by_child), using=using)
    free = latch_ids_by_child.keys() - set(shut.values_list("child_id", flat=True))
    due_at = Greatest("due_at", clock.current_time(using, None))
    queries.jobs_by_id(free, using).filter(queries.WAITS_FOR_OTHER_JOBS).update(state=READY, due_at=due_at)
