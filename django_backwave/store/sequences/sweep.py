"""The sweep, which advances the sequences that no transaction has advanced."""

from collections.abc import Callable
from datetime import datetime
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Case, Expression, OuterRef, QuerySet, Subquery, When
from django.db.models.functions import Coalesce

from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.common.random_rows import random_below
from django_backwave.store.common.sequence_rows import row_id_for
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.latches import queries
from django_backwave.store.latches.sweep import Pager, SweepResult
from django_backwave.store.sequences.advance import (
    BATCH_SIZE,
    advance_batch,
    delete_empty_sequences,
)
from django_backwave.store.sequences.heads import JOB_HAS_LEFT, entries_in_order, read_sequence_heads

#: How many sequences one sweep checks in turn, and how many of the newest entries it checks besides.
SWEEP_SIZE = 1000

#: After a burst of enqueues, one sweep also checks this many entries that are no longer among the newest.
CATCH_UP_SIZE = 5000


def sweep_querysets(at: Expression, using: str) -> list[QuerySet[Any]]:
    """Return a queryset of all sequences. A worker skips the sweep of sequences while there are none."""
    return [JobSequence.objects.using(using).order_by("pk")]


class SequenceSweeper:
    """Frees the first jobs of sequences that were left waiting, and deletes empty sequences.

    Each sweep checks the sequences with the newest entries, because a job is usually left waiting when its
    enqueue overlaps the end of the job before it. It also checks one page of all sequences. A ``thorough``
    sweep checks every page instead.
    """

    def __init__(self, *, thorough: bool, on_batch: Callable[[], None] = lambda: None) -> None:
        """``on_batch`` is called after each batch, so that a long sweep can show that it doesn't hang."""
        self._on_batch = on_batch
        self._pager = Pager(SWEEP_SIZE, None if thorough else _pick_random_sequence_id)
        self._thorough = thorough
        self._next_entry: int | None = None  # the entries from this id on are still due for a last check
        self._to_revisit: set[UUID] = set()  # sequences that may have a locked job or more obsolete entries

    @quarantining_unreadable
    def sweep(self, *, using: str, now: datetime | None = None) -> SweepResult:
        """Advance the next batch of sequences, and delete the empty ones."""
        if not self._thorough:
            ids = self._to_revisit | self._check_new_entries(using) | self._check_next_page(using)
            return self._sweep_sequences(ids, using, now)
        unblocked = False
        while True:
            result = self._sweep_sequences(self._check_next_page(using), using, now)
            unblocked |= result.unblocked
            # Finish this page first, or each batch of obsolete entries would cost a pass over all pages.
            while result.more:
                result = self._sweep_sequences(self._to_revisit, using, now)
                unblocked |= result.unblocked
            if self._pager.last_id is None:
                return SweepResult(unblocked=unblocked, more=False)

    def _sweep_sequences(self, ids: set[UUID], using: str, now: datetime | None) -> SweepResult:
        heads = read_sequence_heads(sorted(ids), using=using)
        outdated = [each for each in heads if each.job_to_free or each.first_entry != each.head_entry]
        changed = 0
        for batch in batched(outdated, BATCH_SIZE):
            with write_transaction(using):
                changed += advance_batch(batch, using, now)
        self._to_revisit = {each.sequence_id for each in outdated[:SWEEP_SIZE]}
        empty = [each.sequence_id for each in heads if each.first_entry is None]
        deleted = delete_empty_sequences(empty, using)
        self._on_batch()
        return SweepResult(unblocked=bool(changed), more=changed + deleted >= BATCH_SIZE)

    def _check_next_page(self, using: str) -> set[UUID]:
        """Return the sequences of the next page that need a sweep."""
        sequences = JobSequence.objects.using(using).only("pk").readable()
        page = self._pager.next(sequences.annotate(needs_sweep=_needs_sweep("pk", using)), "needs_sweep")
        return {sequence_id for sequence_id, needs_sweep in page.items() if needs_sweep}

    def _check_new_entries(self, using: str) -> set[UUID]:
        """Return the sequences that have new entries and need a sweep.

        Entries don't commit in the order of their ids. So each sweep checks all of the newest ones again, and
        an entry gets a last check after newer ones have displaced it.
        """
        entries = SequenceEntry.objects.using(using).only("sequence_id").readable()
        checks = entries.values_list("pk", "sequence_id", _needs_sweep("sequence_id", using))
        rows = list(checks.order_by("-pk")[:SWEEP_SIZE])
        next_entry = rows[-1][0] if len(rows) == SWEEP_SIZE else 0
        if self._next_entry is not None and self._next_entry < next_entry:
            displaced = checks.filter(pk__gte=self._next_entry, pk__lt=next_entry)
            rows += displaced.order_by("pk")[:CATCH_UP_SIZE]
            if len(rows) == SWEEP_SIZE + CATCH_UP_SIZE:
                next_entry = rows[-1][0] + 1
        self._next_entry = next_entry
        return {sequence_id for _, sequence_id, needs_sweep in rows if needs_sweep}


def _pick_random_sequence_id(_remaining_ids: QuerySet[Any]) -> UUID:
    """Return a random position among the sequences, whose ids are hashes and so are evenly spread."""
    return row_id_for(str(random_below(2**64)))


def _needs_sweep(id_column: str, using: str) -> Coalesce:
    """Return an expression that is 1 if a sequence is empty, or its first job has left or still waits."""
    job = Job.objects.filter(pk=OuterRef("job_id"))
    flag = job.values_list(Case(When(JOB_HAS_LEFT | queries.WAITS_FOR_OTHER_JOBS, then=1), default=0))
    return Coalesce(Subquery(entries_in_order(OuterRef(id_column), using).values_list(Subquery(flag))[:1]), 1)
