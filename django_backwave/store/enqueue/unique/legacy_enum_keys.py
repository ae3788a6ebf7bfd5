"""Keeps the key rows that version 0.2 stores for ``(str, Enum)`` members in sync with the current rows."""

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
    is_just_inserted,
    require_intent,
)
from django_backwave.store.enqueue.unique.plan import EnqueuePlan

# If a queue or key is a ``(str, Enum)`` member, version 0.2 stores the key's row under ``Key.former_id_of``.
# This module calls that legacy row the *twin* of the current row. An enqueue with such a member merges what
# 0.2 has written into the current row, and copies the result back to the twin for 0.2 to find.
#
# Twins stay in a database after its last process of 0.2 has gone, so those stored rows need this module. They
# need its writes too, because a twin that is not kept up to date would override a newer generation.

#: The ``settled_as`` value that marks a twin as a mere copy. Version 0.2 clears it with each new generation.
#: The value lets a prune delete the twin. It is harmless, because 0.2 reports a pruned job as cancelled
#: anyway if its key has no final state.
_COPY_MARKER = JobState.CANCELLED.value


def lock_legacy_rows(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> list[Key]:
    """Insert or lock the twins of the locked keys, merge them into ``rows``, and return the twins.

    Twins are locked after all keys, because code that starts from a job's row locks only the job's key, and
    may then enqueue that key.
    """
    with_members = (job for job in jobs if type(job.queue) is not str or type(job.key) is not str)
    firsts = {Key.former_id_of(job.queue, require_intent(job).key): job for job in with_members}
    ids = firsts.keys() - {row.pk for row in rows}
    if not ids:
        return []
    key_locks.insert_or_lock(
        (Key(**first_generation_values(key_id, firsts[key_id], at)) for key_id in ids), using
    )
    own, by_text = {job.id for job in jobs}, {(row.queue, row.key): row for row in rows}
    found = [
        twin
        for batch in batched(ids, key_rows.BATCH_SIZE)
        for twin in Key.objects.using(using).filter(pk__in=batch)
    ]
    for twin in found:  # ``operations.delete()`` may have cleared the text
        twin.key = twin.key or require_intent(firsts[twin.pk]).key
    # A row with another queue or key is no twin. It belongs to the literal string "Queue.MAIL", for example,
    # or to a former value of the member.
    twins = [twin for twin in found if (twin.queue, twin.key) in by_text]
    changed = {}
    for twin in twins:
        row = by_text[twin.queue, twin.key]
        is_fresh = is_just_inserted(row, own, at)
        if not is_just_inserted(twin, own, at) and (is_fresh or twin.settled_as != _COPY_MARKER):
            changed[row.pk] = _merge_legacy_row(twin, row, is_fresh=is_fresh)
    upsert(Key, list(changed.values()), MUTABLE_COLUMNS, using=using)
    return twins


def _merge_legacy_row(twin: Key, row: Key, *, is_fresh: bool) -> Key:
    """Give a key's row the newer of the two generations, and the later of the two ``forget_at`` times."""
    ends = [each.forget_at for each in ([twin] if is_fresh else [twin, row])]
    if is_fresh or to_utc(twin.enqueued_at) > to_utc(row.enqueued_at):
        _copy(twin, row, settled_as=None)
    row.forget_at = None if None in ends else max(map(to_utc, ends))
    return row


def write_legacy_rows(twins: Sequence[Key], plan: EnqueuePlan, using: str) -> None:
    """Copy the planned state of each key to its twin, so that no later enqueue merges a stale twin."""
    for twin in twins:
        _copy(plan.row(twin.queue, twin.key), twin, settled_as=_COPY_MARKER)
    upsert(Key, twins, MUTABLE_COLUMNS, using=using)


def _copy(source: Key, target: Key, *, settled_as: int | None) -> None:
    for name in MUTABLE_COLUMNS:
        setattr(target, name, getattr(source, name))
    target.settled_as = settled_as
