"""Keeps the keys that 0.2 stored for ``(str, Enum)`` members in step with today's rows."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import batched

from django_backwave.base.timestamps import to_utc
from django_backwave.core.states import JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Key
from django_backwave.store.database.upsert import upsert
from django_backwave.store.enqueue.unique import key_locks, key_rows
from django_backwave.store.enqueue.unique.key_rows import (
    MUTABLE_COLUMNS,
    first_generation_values,
    intent_of,
    is_just_inserted,
)
from django_backwave.store.enqueue.unique.plan import EnqueuePlan

# Twins. If a queue or key is a ``(str, Enum)`` member, 0.2 keeps the key's row under ``Key.former_id_of``.
# An enqueue with such a member takes over what 0.2 has written there, and leaves a copy for it to find.

#: The ``settled_as`` of a twin that is only a copy; 0.2 clears it with each generation that it begins. It
#: lets a prune delete the twin, and 0.2 reports a pruned job as cancelled anyway if its key knows no better.
_COPY = JobState.CANCELLED.value


def lock_twins(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> list[Key]:
    """Insert or lock the twins of locked keys, bring these ``rows`` up to date, and return the twins.

    Twins come after all keys, because whoever starts from a job's row locks only its key, and may enqueue it.
    """
    with_members = (job for job in jobs if type(job.queue) is not str or type(job.key) is not str)
    firsts = {Key.former_id_of(job.queue, intent_of(job).key): job for job in with_members}
    ids = firsts.keys() - {row.pk for row in rows}
    if not ids:
        return []
    key_locks.lock((Key(**first_generation_values(key_id, firsts[key_id], at)) for key_id in ids), using)
    own, by_text = {job.id for job in jobs}, {(row.queue, row.key): row for row in rows}
    found = (
        twin
        for batch in batched(ids, key_rows.BATCH)
        for twin in Key.objects.using(using).filter(pk__in=batch)
    )
    # One with other texts is another key's: that of the text "Queue.MAIL", or of the member's former value.
    twins = [twin for twin in found if (twin.queue, twin.key) in by_text]
    changed = {}
    for twin in twins:
        row = by_text[twin.queue, twin.key]
        is_fresh = is_just_inserted(row, own, at)
        if not is_just_inserted(twin, own, at) and (is_fresh or twin.settled_as != _COPY):
            changed[row.pk] = _take_over(twin, row, is_fresh=is_fresh)
    upsert(Key, list(changed.values()), MUTABLE_COLUMNS, using=using)
    return twins


def _take_over(twin: Key, row: Key, *, is_fresh: bool) -> Key:
    """Give a key's row the later of both generations, and the later of both ends of a window."""
    ends = [each.forget_at for each in ([twin] if is_fresh else [twin, row])]
    if is_fresh or to_utc(twin.enqueued_at) > to_utc(row.enqueued_at):
        _copy(twin, row, settled_as=None)
    row.forget_at = None if None in ends else max(map(to_utc, ends))
    return row


def write_twins(twins: Sequence[Key], plan: EnqueuePlan, using: str) -> None:
    for twin in twins:
        _copy(plan.row(twin.queue, twin.key), twin, settled_as=_COPY)
    upsert(Key, twins, MUTABLE_COLUMNS, using=using)


def _copy(source: Key, target: Key, *, settled_as: int | None) -> None:
    for name in MUTABLE_COLUMNS:
        setattr(target, name, getattr(source, name))
    target.settled_as = settled_as
