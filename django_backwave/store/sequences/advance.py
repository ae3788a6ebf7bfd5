"""Frees the next job of a sequence, and deletes obsolete entries and empty sequences."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Q

from django_backwave.core.states import WAITING
from django_backwave.models import JobSequence, SequenceEntry
from django_backwave.store.common import sequence_isolation
from django_backwave.store.common.sequence_rows import row_id_for
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.latches import queries, unblock
from django_backwave.store.sequences.heads import (
    JOB_HAS_LEFT,
    SequenceHead,
    entries_with_job_state,
    read_sequence_heads,
)
from django_backwave.store.sequences.rows import delete_rows, lock_skipping_locked

#: How many sequences get their next job freed in one batch.
BATCH_SIZE = 100


def advance_sequences(names: Iterable[str | None], *, using: str, now: datetime | None = None) -> None:
    """Let the first unfinished job of each named sequence run. Needs an open READ COMMITTED transaction."""
    for heads in batched(
        read_sequence_heads({row_id_for(name) for name in names if name}, using=using), BATCH_SIZE
    ):
        advance_batch(heads, using, now)


def advance_after_cancel(names: Mapping[UUID, str], *, using: str, now: datetime | None) -> None:
    """Delete the entries of the cancelled ones among these jobs, and advance their sequences.

    Otherwise the entries would pile up behind the head, and be in the way once it has ended.
    """
    if not names or sequence_isolation.leaves_freeing_to_sweep(using):
        return
    for job_ids in batched(names, queries.BATCH_SIZE):
        entries = entries_with_job_state(using).filter(JOB_HAS_LEFT, job_id__in=job_ids)
        obsolete = list(entries.values_list("pk", flat=True))
        delete_rows(SequenceEntry, lock_skipping_locked(SequenceEntry, obsolete, using), using)
    _advance_despite_snapshot(names.values(), using, now)


def advance_in_any_transaction(names: Collection[str], *, using: str, now: datetime | None) -> None:
    """Advance sequences in a transaction that may be the application's, with any isolation level.

    The sweep frees the jobs that this leaves waiting.
    """
    if names and not sequence_isolation.leaves_freeing_to_sweep(using):
        _advance_despite_snapshot(names, using, now)


def advance_or_delete(names: Collection[str], *, using: str) -> None:
    """Advance sequences that have lost jobs, and delete the empty ones without waiting for the sweep."""
    if names and not sequence_isolation.leaves_freeing_to_sweep(using):
        _advance_despite_snapshot(names, using, None)
        delete_empty_sequences([row_id_for(name) for name in names], using)


def _advance_despite_snapshot(names: Collection[str], using: str, now: datetime | None) -> None:
    """Do what ``advance_sequences`` does, but on MySQL free a job only if a locking read finds it first."""
    if not sequence_isolation.may_hide_old_snapshot(using):
        advance_sequences(names, using=using, now=now)
        return
    for heads in batched(read_sequence_heads(set(map(row_id_for, names)), using=using), BATCH_SIZE):
        sequence_ids = {head.job_to_free: head.sequence_id for head in heads if head.job_to_free}
        states = queries.lock_skipping_locked(sequence_ids, using)
        waiting = {job_id for job_id, state in states.items() if state == WAITING}
        to_confirm = {sequence_ids[job_id] for job_id in waiting} - clear_obsolete_entries(heads, using)
        first_jobs = sequence_isolation.lock_first_entries(to_confirm, using)
        unblock.free_children(
            waiting.intersection(first_jobs.values()), clock.current_time(using, now), using
        )


def advance_batch(heads: Sequence[SequenceHead], using: str, now: datetime | None) -> int:
    """Free each sequence's next job, delete the entries of the jobs before it, and count the changed rows."""
    return _unblock_first_jobs(heads, using, now) + _delete_obsolete_entries(heads, using)


def _unblock_first_jobs(batch: Sequence[SequenceHead], using: str, now: datetime | None) -> int:
    entries = {head.job_to_free: head.head_entry for head in batch if head.job_to_free}
    locked = queries.lock_skipping_locked(entries, using)
    # Check that the entries still exist. A job that was cancelled and requeued before we locked it has got a
    # new entry at the end of its sequence, and must not be freed.
    heads = [job_id for (job_id,) in _select_job_ids([entries[job_id] for job_id in locked], using=using)]
    unblock.free_children(heads, clock.current_time(using, now), using)
    return len(heads)


@compiled.cached_statement
def _select_job_ids(entry_ids: Collection[Any], *, using: str) -> Statement:
    return compile_select(SequenceEntry.objects.using(using).filter(pk__in=entry_ids).values_list("job_id"))


def _delete_obsolete_entries(heads: Sequence[SequenceHead], using: str) -> int:
    obsolete = _find_obsolete_entries(heads, using)
    return delete_rows(SequenceEntry, lock_skipping_locked(SequenceEntry, list(obsolete), using), using)


def clear_obsolete_entries(heads: Sequence[SequenceHead], using: str) -> set[UUID]:
    """Delete the entries before these heads, and return the sequences in which one of them was locked.

    A locking read of such a sequence would wait for the other transaction, and could deadlock with it.
    """
    blocked: set[UUID] = set()
    for batch in batched(heads, BATCH_SIZE):
        obsolete = _find_obsolete_entries(batch, using)
        locked = lock_skipping_locked(SequenceEntry, list(obsolete), using)
        delete_rows(SequenceEntry, locked, using)
        blocked.update(obsolete[entry_id] for entry_id in obsolete.keys() - locked)
    return blocked


def _find_obsolete_entries(heads: Sequence[SequenceHead], using: str) -> dict[int, UUID]:
    """Return the sequence of each obsolete entry before these heads, by the entry's id."""
    ranges = [
        {"sequence_id": head.sequence_id, "first": head.first_entry, "head": head.head_entry}
        for head in heads
        if head.first_entry != head.head_entry
    ]
    return dict(_select_obsolete_entries(ranges, using=using))


@compiled.cached_statement
def _select_obsolete_entries(ranges: list[dict[str, Any]], *, using: str) -> Statement:
    in_ranges = Q(pk__in=())
    for each in ranges:
        before_head = Q() if each["head"] is None else Q(pk__lt=each["head"])
        in_ranges |= Q(before_head, sequence_id=each["sequence_id"], pk__gte=each["first"])
    return compile_select(
        entries_with_job_state(using)
        .filter(in_ranges, JOB_HAS_LEFT)
        .values_list("pk", "sequence_id")[: queries.BATCH_SIZE]
    )


def delete_empty_sequences(sequence_ids: Collection[UUID], using: str) -> int:
    """Delete those of the sequences that have no entry and are not locked, and return how many."""
    if not sequence_ids:
        return 0
    with write_transaction(using):
        # Check again under the lock that the sequences are empty, because an enqueue may have added a job.
        heads = read_sequence_heads(lock_skipping_locked(JobSequence, sequence_ids, using), using=using)
        empty = {each.sequence_id for each in heads if each.first_entry is None}
        if sequence_isolation.may_hide_old_snapshot(using):
            empty -= sequence_isolation.lock_first_entries(empty, using).keys()
        return delete_rows(JobSequence, empty, using)
