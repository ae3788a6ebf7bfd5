"""Deletes the keys that have no job left, in bounded batches."""

from collections.abc import Collection
from datetime import datetime
from uuid import UUID

from django.db.models import Exists, OuterRef, Q

from django_backwave.core.states import TERMINAL
from django_backwave.models import Job, Key
from django_backwave.models.readable import Readable
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import (
    skip_locked,
    write_transaction,
)
from django_backwave.store.enqueue.unique.key_rows import delete_keys
from django_backwave.store.maintenance import retention


def prune_keys(
    *,
    limit: int = retention.BATCH_SIZE,
    queues: Collection[str] = (),
    using: str,
    now: datetime | None = None,
) -> int:
    """Delete up to ``limit`` keys that have no job left and whose ``unique_for`` is over; return how many."""
    at = clock.read(using, now)
    count = 0
    # Query one state at a time, so that the index returns the keys in order of ``forget_at`` without a sort.
    for state in sorted(TERMINAL):
        if count < limit:
            over = Q(settled_as=state.value, forget_at__lte=at) & retention.in_queues(queues)
            count += len(_prune_key_batch(over, "forget_at", limit - count, using))
    return count


def prune_idle_keys(
    idle_for: float, *, queues: Collection[str] = (), using: str, now: datetime | None = None
) -> int:
    """Delete all keys that no enqueue has used for ``idle_for`` seconds, in batches; return how many.

    As in ``prune_keys``, a key must have no jobs left. If its ``unique_for`` has an end, it must have passed.
    """
    idle = _is_idle_key(idle_for, clock.read(using, now)) & retention.in_queues(queues)
    count, rest = 0, Q()
    # Page by id, because an index on the last use would have to be written at each enqueue.
    while ids := _prune_key_batch(idle & rest, "pk", retention.BATCH_SIZE, using):
        count, rest = count + len(ids), Q(pk__gt=ids[-1])
    return count


def count_prunable_keys(
    *, idle_for: float | None = None, queues: Collection[str] = (), using: str, now: datetime | None = None
) -> int:
    """Return how many keys ``prune_keys``, and ``prune_idle_keys`` if ``idle_for`` is given, would delete."""
    at = clock.read(using, now)
    old = Q(settled_as__isnull=False, forget_at__lte=at)
    if idle_for is not None:
        old |= _is_idle_key(idle_for, at)
    return keys_without_jobs(old & retention.in_queues(queues), using).count()


def _is_idle_key(idle_for: float, at: datetime) -> Q:
    over = Q(forget_at=None) | Q(forget_at__lte=at)
    return over & Q(used_at__lte=clock.add_seconds(at, -idle_for))


def _prune_key_batch(old: Q, order: str, limit: int, using: str) -> list[UUID]:
    """Delete up to ``limit`` matching keys without jobs, skipping locked ones, and return their ids."""
    keys = keys_without_jobs(old, using).only("pk").readable().order_by(order)
    if not keys.values_list("pk")[:1]:  # the usual case, which needs no transaction
        return []
    with write_transaction(using):
        ids = list(skip_locked(keys[:limit], using=using).values_list("pk", flat=True))
        if ids:
            delete_keys(ids, using)
            failpoint("forget: keys deleted")
    return ids


def keys_without_jobs(old: Q, using: str) -> Readable[Key]:
    """Return the matching keys that no job has."""
    jobs = Job.objects.using(using).filter(key=OuterRef("key"), queue=OuterRef("queue"))
    return Key.objects.using(using).filter(old, ~Exists(jobs))
