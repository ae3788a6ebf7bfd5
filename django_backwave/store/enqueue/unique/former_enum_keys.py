"""Finds the keys that are stored under the name of a ``(str, Enum)`` member, and not under its value.

A database may have such a row, whose id is ``Key.former_id_of``. It is the *twin* of the key's current row.
Nothing writes twins: an enqueue with the member merges the twin into the current row, and deletes it.
A migration can't do that, because it could not compute the current id of a key whose text was erased.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from itertools import batched
from uuid import UUID

from django_backwave.base.timestamps import to_utc
from django_backwave.core.states import JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Key
from django_backwave.store.database.upsert import upsert
from django_backwave.store.enqueue.unique import key_rows
from django_backwave.store.enqueue.unique.key_rows import MUTABLE_COLUMNS, is_just_inserted, require_intent

#: The ``settled_as`` of a twin that is only a copy of the current row, which may have changed since.
_COPY_MARKER = JobState.CANCELLED.value


def absorb_twins(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> None:
    """Merge the twins of the locked keys into ``rows``, write those rows, and delete the twins."""
    with_members = (job for job in jobs if type(job.queue) is not str or type(job.key) is not str)
    by_former_id = {Key.former_id_of(job.queue, require_intent(job).key): job for job in with_members}
    former_ids = by_former_id.keys() - {row.pk for row in rows}
    if not former_ids or not (found := _read_existing(former_ids, using)):
        return
    for twin in found:  # ``operations.delete()`` may have cleared the text
        twin.key = twin.key or require_intent(by_former_id[twin.pk]).key
    own, by_text = {job.id for job in jobs}, {(row.queue, row.key): row for row in rows}
    # A row with another queue or key is no twin. It belongs to the literal string "Queue.MAIL", for example,
    # or to a former value of the member.
    twins = [twin for twin in found if (twin.queue, twin.key) in by_text]
    changed = {}
    for twin in twins:
        row = by_text[twin.queue, twin.key]
        is_fresh = is_just_inserted(row, own, at)
        if is_fresh or twin.settled_as != _COPY_MARKER:
            changed[row.pk] = _merge_twin(twin, row, is_fresh=is_fresh)
    upsert(Key, list(changed.values()), MUTABLE_COLUMNS, using=using)
    key_rows.delete_keys([twin.pk for twin in twins], using)


def _read_existing(ids: Collection[UUID], using: str) -> list[Key]:
    """Return the rows with these ids.

    They need no lock, because every enqueue that could change a twin has locked the current row first.
    """
    keys = Key.objects.using(using)
    return [row for batch in batched(ids, key_rows.BATCH_SIZE) for row in keys.filter(pk__in=batch)]


def _merge_twin(twin: Key, row: Key, *, is_fresh: bool) -> Key:
    """Give a key's row the newer of the two generations, and the later of the two ``forget_at`` times."""
    ends = [each.forget_at for each in ([twin] if is_fresh else [twin, row])]
    if is_fresh or to_utc(twin.enqueued_at) > to_utc(row.enqueued_at):
        for name in MUTABLE_COLUMNS:
            setattr(row, name, getattr(twin, name))
        row.settled_as = None
    row.forget_at = None if None in ends else max(map(to_utc, ends))
    return row
