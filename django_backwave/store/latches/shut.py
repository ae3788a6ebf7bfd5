"""The callers' side of latches: an enqueue and a requeue shut them, and "run now" opens them."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import batched
from uuid import UUID

from django.db import connections, transaction

from django_backwave.core.latches import ARMED, BY_HAND, HOLD, Parent, cancels, opens
from django_backwave.core.states import CANCELLED, PENDING, READY, SUCCEEDED, UNFINISHED, WAITING
from django_backwave.core.work import NewJob
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Key, Latch
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.locking import NOBODY, unlocked
from django_backwave.store.engines import engine
from django_backwave.store.latches import rows


def for_new(children: Sequence[NewJob], *, using: str) -> bool:
    """Write the latches of new jobs that share their parents, and return whether the jobs must wait.

    A parent that can't be flagged now gets fresh latches, which a worker's sweep announces to it.
    """
    first = children[0]
    states = _parent_states(first, using)
    pending = sorted(id for id, state in states.items() if state in PENDING)
    armed = {id for batch in batched(pending, rows.BATCH) for id in _arm(batch, using)}
    parents = [
        (id, state, None) if opens(first.if_failed, state) else (id, None, id not in armed or None)
        for id, state in states.items()
    ]
    engine(using).insert_latches(parents, [child.id for child in children], str(first.if_failed), using)
    passing("enqueue: latches written")
    return any(ended_as is None for _, ended_as, _ in parents)


def _parent_states(child: NewJob, using: str) -> dict[UUID, int]:
    states = rows.states((parent.id for parent in child.after), using)
    states |= _remembered([parent for parent in child.after if parent.id not in states], using)
    for parent in child.after:
        if parent.id not in states:
            raise InvalidJob(
                f"{child.name} can't come after the job {parent.id}, which the database {using!r} does not "
                "have: it was pruned, rolled back, or not committed yet. Leave it out of after."
            )
    return states


def _remembered(pruned: Sequence[Parent], using: str) -> dict[UUID, int]:
    """Return how pruned jobs have ended, as far as their keys know."""
    states: dict[UUID, int] = {}
    for batch in batched(pruned, rows.BATCH):
        key_ids = [Key.id_of(queue, key) for _, queue, key in batch if queue and key]
        keys = Key.objects.using(using).filter(pk__in=key_ids, job_id__in=[each.id for each in batch])
        states |= {id: state for id, state in keys.values_list("job_id", "settled_as") if state is not None}
    return states


def _arm(ids: Collection[UUID], using: str) -> Collection[UUID]:
    """Flag the jobs that are free and still wait to run, and return them. Keeps no lock on any other."""
    if connections[using].vendor == "mysql":
        pending = rows.jobs([*ids, NOBODY], using).filter(state__in=PENDING)
        ids = list(unlocked(pending, using=using).values_list("pk", flat=True))
    else:
        # PostgreSQL keeps the lock of a job that was claimed just now, unless a savepoint is rolled back.
        claimed = True
        while claimed:
            with transaction.atomic(using=using):
                states = rows.lock_free(ids, using)
                ids = [id for id, state in states.items() if state in PENDING]
                claimed = len(ids) < len(states)
                transaction.set_rollback(claimed, using=using)
    rows.jobs(ids, using).filter(latching=None).update(latching=ARMED)
    return ids


def not_waiting_for(parents: Sequence[Parent], job_ids: Collection[UUID], *, using: str) -> set[UUID]:
    """Return the existing jobs that may run, or have run, before one of these parents has ended."""
    states = rows.states((parent.id for parent in parents), using)
    unfinished = {id for id, state in states.items() if state in UNFINISHED}
    unsuccessful = {id for id, state in states.items() if state != SUCCEEDED}
    own, latched = rows.states(job_ids, using), defaultdict[UUID, set[UUID]](set)
    for batch in batched(job_ids, rows.BATCH):
        latches = Latch.objects.using(using).filter(child_id__in=batch)
        for child, parent in latches.values_list("child_id", "parent_id"):
            latched[child].add(parent)
    return {id for id in job_ids if (unsuccessful if own.get(id) in UNFINISHED else unfinished) - latched[id]}


def for_requeued(job_ids: Collection[UUID], *, using: str) -> None:
    """Make jobs that were just requeued, and are locked, wait again for parents that have not succeeded."""
    latches = Latch.objects.using(using)
    theirs = latches.filter(child_id__in=job_ids).exclude(ended_as__in=(SUCCEEDED, BY_HAND))
    changes, waiting = defaultdict[tuple[int | None, str], list[int]](list), set[UUID]()
    for pk, child, if_failed, found in theirs.values_list(
        "pk", "child_id", "if_failed", rows.column_of("parent_id")
    ):
        state = CANCELLED if found is None else found
        if opens(if_failed, state):
            changes[state, if_failed].append(pk)
        else:
            changes[None, HOLD if cancels(if_failed, state) else if_failed].append(pk)
            waiting.add(child)
    for (ended_as, if_failed), pks in changes.items():
        for batch in batched(pks, rows.BATCH):
            # Fresh, because the parent may end before this commits, and see no child that waits.
            latches.filter(pk__in=batch).update(
                ended_as=ended_as, if_failed=if_failed, fresh=ended_as is None or None
            )
    rows.jobs(waiting, using).update(state=WAITING, lane=None)


def open_by_hand(job_ids: Collection[UUID], *, using: str) -> None:
    """Let locked jobs run without waiting for their parents."""
    pks = rows.shut(using).filter(child_id__in=job_ids).values_list("pk", flat=True)
    for batch in batched(pks, rows.BATCH):
        Latch.objects.using(using).filter(pk__in=batch).update(ended_as=BY_HAND, fresh=None)
    rows.jobs(job_ids, using).filter(rows.AFTER_OTHERS).update(state=READY)
