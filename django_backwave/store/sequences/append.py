"""Puts new and requeued jobs at the ends of their sequences."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any
from uuid import UUID

from django.db.models import OuterRef, Subquery

from django_backwave.core.states import CANCELLED, WAITING
from django_backwave.core.work import NewJob
from django_backwave.models import JobSequence, SequenceEntry
from django_backwave.store.common import sequence_isolation
from django_backwave.store.common.sequence_rows import LEFT_STATES, row_id_for
from django_backwave.store.database import compiled
from django_backwave.store.database.compiled import Statement, compile_insert, compile_select
from django_backwave.store.database.upsert import upsert
from django_backwave.store.latches import queries
from django_backwave.store.sequences.advance import advance_in_any_transaction, clear_obsolete_entries
from django_backwave.store.sequences.heads import (
    SequenceHead,
    entries_in_order,
    job_state,
    read_sequence_heads,
)
from django_backwave.store.sequences.rows import delete_rows, lock_skipping_locked


def lock_sequences(names: Iterable[str | None], *, using: str) -> None:
    """Insert or lock the rows of sequences, until the open transaction ends."""
    wanted = sorted(set(filter(None, names)))
    if len(wanted) == 1:
        _upsert_one_sequence(row_id_for(wanted[0]), wanted[0], using=using)
    elif wanted:
        upsert(JobSequence, [JobSequence(row_id_for(name), name) for name in wanted], ["name"], using=using)


@compiled.cached_statement
def _upsert_one_sequence(sequence_id: UUID, name: str, *, using: str) -> Statement:
    return compile_insert([JobSequence(sequence_id, name)], or_update=["name"], using=using)


def find_jobs_in_locked_sequences(jobs: Iterable[NewJob], *, using: str) -> set[UUID]:
    """Return the ids of the new jobs whose sequence is locked by another transaction.

    The jobs' other existing sequences are locked for this transaction, without waiting.
    """
    sequence_ids = {job.id: row_id_for(job.sequence) for job in jobs if job.sequence}
    wanted = set(sequence_ids.values())
    others = wanted.difference(lock_skipping_locked(JobSequence, wanted, using))
    locked_by_others = set(
        JobSequence.objects.using(using).filter(pk__in=others).values_list("pk", flat=True)
    )
    return {job_id for job_id, each in sequence_ids.items() if each in locked_by_others}


def append_to_sequences(jobs: Sequence[NewJob], *, using: str) -> list[NewJob]:
    """Append new jobs to their sequences in the given order, and return the jobs to insert.

    A job in a sequence is returned as WAITING, unless it is now first in its sequence.
    """
    sequence_ids = {job.id: row_id_for(job.sequence) for job in jobs if job.sequence}
    lock_sequences((job.sequence for job in jobs), using=using)
    idle = _find_sequences_without_head(set(sequence_ids.values()), using)
    if idle and sequence_isolation.leaves_freeing_to_sweep(using):
        idle = []  # the sweep frees the jobs that really are first
    without_head = {each.sequence_id for each in idle}
    must_confirm = sequence_isolation.may_hide_old_snapshot(using)
    if must_confirm:
        # Clear before the insert. A new entry has no job yet, so it would count as obsolete too.
        without_head -= clear_obsolete_entries(idle, using)
    _insert_entries(sequence_ids, using)
    if must_confirm:
        first_jobs = sequence_isolation.lock_first_entries(without_head, using)
        without_head = {each for each, job_id in first_jobs.items() if job_id in sequence_ids}
    placed = []
    for job in jobs:
        is_free = not job.sequence or sequence_ids[job.id] in without_head
        without_head.discard(sequence_ids.get(job.id))
        placed.append(job if is_free else job._replace(state=WAITING, lane=None))
    return placed


def _find_sequences_without_head(sequence_ids: set[UUID], using: str) -> list[SequenceHead]:
    """Return those of these locked sequences in which this transaction sees no job to wait for."""
    if sequence_isolation.options_change_isolation(using):
        return []  # a read would lock the gaps between entries, or start the caller's snapshot
    if len(sequence_ids) == 1:
        # The first entry nearly always decides, and the search for a head takes far longer to plan.
        [sequence_id] = sequence_ids
        match _select_first_job_state(sequence_id, using=using):
            case [(None,)]:
                return [SequenceHead(sequence_id, None, None, None)]
            case [(state,)] if state not in LEFT_STATES:
                return []
    return [head for head in read_sequence_heads(sequence_ids, using=using) if head.head_entry is None]


@compiled.cached_statement
def _select_first_job_state(sequence_id: UUID, *, using: str) -> Statement:
    """Select the state, or NULL for an empty sequence. There is no row if a snapshot predates it."""
    states = entries_in_order(OuterRef("pk"), using).values_list(job_state())
    sequence = JobSequence.objects.using(using).filter(pk=sequence_id)
    return compile_select(sequence.values_list(Subquery(states[:1])))


def _insert_entries(sequence_ids: Mapping[UUID, UUID], using: str) -> None:
    if len(sequence_ids) == 1:
        [(job_id, sequence_id)] = sequence_ids.items()
        _insert_one_entry(sequence_id, job_id, using=using)
        return
    entries = (SequenceEntry(sequence_id=each, job_id=job_id) for job_id, each in sequence_ids.items())
    SequenceEntry.objects.using(using).bulk_create(entries, batch_size=queries.BATCH_SIZE)


@compiled.cached_statement
def _insert_one_entry(sequence_id: UUID, job_id: UUID, *, using: str) -> Statement:
    return compile_insert([SequenceEntry(sequence_id=sequence_id, job_id=job_id)], using=using)


def read_sequence_names(job_ids: Collection[UUID], *, using: str) -> dict[UUID, str]:
    """Return the sequence name by job id, oldest job first. Omits jobs that have no sequence."""
    found: Any = (
        queries.jobs_by_id(job_ids, using).filter(sequence__isnull=False).order_by("enqueued_at", "pk")
    )
    return dict(found.values_list("pk", "sequence"))


def rejoin_after_requeue(
    names: Mapping[UUID, str], states_before: Mapping[UUID, int], *, using: str, now: datetime | None
) -> None:
    """Put requeued jobs back into their sequences, which the caller has locked.

    A cancelled job has left its sequence, so it goes to the end. Any other job keeps its position.
    """
    queries.jobs_by_id(list(names), using).update(state=WAITING, lane=None)
    cancelled = {
        job_id: row_id_for(name) for job_id, name in names.items() if states_before[job_id] == CANCELLED
    }
    old_entries = SequenceEntry.objects.using(using).filter(job_id__in=cancelled)
    delete_rows(SequenceEntry, old_entries.values_list("pk", flat=True), using)
    _insert_entries(cancelled, using)
    if sequence_isolation.may_hide_old_snapshot(using):
        delete_rows(SequenceEntry, sequence_isolation.find_hidden_old_entries(cancelled, using), using)
    advance_in_any_transaction(names.values(), using=using, now=now)
