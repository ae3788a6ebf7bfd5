"""Reads which job is first in each sequence, without taking locks."""

from collections.abc import Collection, Iterable
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, When
from django.db.models.functions import Coalesce
from django.db.models.lookups import IsNull

from django_backwave.core.states import CANCELLED, UNFINISHED
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.store.common import sequence_isolation
from django_backwave.store.common.sequence_rows import DEEP_SEARCH_SIZE, LEFT_STATES, row_id_for
from django_backwave.store.database import compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.latches import queries

#: How many of its first entries are searched for a sequence's head in the statement that all sequences of a
#: batch share. A deeper search takes a statement for that sequence alone.
SHALLOW_SEARCH_SIZE = 5

JOB_HAS_LEFT = Q(state__in=LEFT_STATES)


class SequenceHead(NamedTuple):
    """The position of a sequence's head, which is its first job that is not succeeded, cancelled or deleted.

    ``head_entry`` is the id of that job's ``SequenceEntry``. ``first_entry`` is lower if entries of earlier
    jobs have not been deleted yet. ``job_to_free`` is the head's job id if that job is still WAITING.

    If the first ``DEEP_SEARCH_SIZE`` entries are all obsolete, the last of them stands in for the head. New
    jobs then wait, and each advance deletes the entries before it, until the real head is within reach.
    """

    sequence_id: UUID
    first_entry: int | None
    head_entry: int | None
    job_to_free: UUID | None


def read_sequence_heads(sequence_ids: Iterable[UUID], *, using: str) -> list[SequenceHead]:
    """Read which job is first in line in each of these sequences, without taking locks."""
    heads: list[SequenceHead] = []
    for ids in batched(sequence_ids, queries.BATCH_SIZE):
        found = [SequenceHead._make(row) for row in _select_sequence_heads(ids, using=using)]
        heads += found
        if omitted := set(ids).difference(head.sequence_id for head in found):
            existing = JobSequence.objects.using(using).filter(pk__in=omitted).values_list("pk", flat=True)
            heads += (_search_head_behind_obsolete_entries(each, using) for each in existing)
    return heads


def find_waiting_heads(names: Iterable[str], *, using: str) -> set[UUID]:
    """Return the jobs that this transaction sees as first in these sequences, but that are not freed yet."""
    if sequence_isolation.options_change_isolation(using):
        return set()  # a read could lock the gaps between entries
    heads = read_sequence_heads(set(map(row_id_for, names)), using=using)
    return {head.job_to_free for head in heads if head.job_to_free}


@compiled.cached_statement
def _select_sequence_heads(ids: Collection[UUID], *, using: str) -> Statement:
    """Select the heads, but omit each sequence that may begin with a long run of obsolete entries."""
    entries = entries_in_order(OuterRef("pk"), using)
    valid = entries.exclude(JOB_HAS_LEFT)
    columns = (entries.values("pk"), valid.values("pk"), valid.values_list(_job_id_if_waiting()))
    states = entries.values_list(job_state())
    sequences = JobSequence.objects.using(using).alias(
        first_state=Subquery(states[:1]),
        later_state=Subquery(states[SHALLOW_SEARCH_SIZE - 1 : SHALLOW_SEARCH_SIZE]),
        is_deep=Case(When(first_state__in=LEFT_STATES, later_state__in=LEFT_STATES, then=1), default=0),
    )
    shallow = sequences.filter(pk__in=ids, is_deep=0)
    return compile_select(shallow.values_list("pk", *(Subquery(each[:1]) for each in columns)))


def _search_head_behind_obsolete_entries(sequence_id: UUID, using: str) -> SequenceHead:
    rows = _select_first_entries(sequence_id, size=DEEP_SEARCH_SIZE, using=using)
    first_entry = rows[0][0] if rows else None
    for entry_id, state, job_to_free in rows:
        if state not in LEFT_STATES:
            return SequenceHead(sequence_id, first_entry, entry_id, job_to_free)
    stand_in = rows[-1][0] if len(rows) == DEEP_SEARCH_SIZE else None
    return SequenceHead(sequence_id, first_entry, stand_in, None)


@compiled.cached_statement
def _select_first_entries(sequence_id: UUID, *, size: int, using: str) -> Statement:
    entries = entries_in_order(sequence_id, using)
    return compile_select(entries.values_list("pk", job_state(), _job_id_if_waiting())[:size])


def entries_in_order(sequence_id: UUID | OuterRef, using: str) -> QuerySet[Any]:
    """Return one sequence's entries from the first to the last, with the ``state`` of their jobs."""
    entries: QuerySet[Any] = entries_with_job_state(using)
    if not is_postgres(using):
        return entries.filter(sequence_id=sequence_id).order_by("pk")
    # Use a range in place of "=", with which PostgreSQL may scan the entries of all sequences in id order.
    in_range = entries.filter(sequence_id__gte=sequence_id, sequence_id__lte=sequence_id)
    return in_range.order_by("sequence_id", "pk")


def _job_id_if_waiting() -> Subquery:
    job = Job.objects.filter(pk=OuterRef("job_id"))
    return Subquery(job.values_list(Case(When(queries.WAITS_FOR_OTHER_JOBS, then="pk"))))


def job_state() -> Coalesce:
    """Return an expression for the state of an entry's job. A deleted job counts as cancelled."""
    return Coalesce(queries.related_job_column("job_id"), CANCELLED)


def entries_with_job_state(using: str) -> QuerySet[SequenceEntry]:
    """Return all entries, with the alias ``state`` for the state of their jobs."""
    return SequenceEntry.objects.using(using).alias(state=job_state())


def has_no_later_job(using: str) -> Q:
    """Return the condition that no unfinished job stands behind a job in a sequence."""
    entries: QuerySet[Any] = entries_with_job_state(using)
    later = entries.filter(sequence_id=OuterRef("sequence_id"), pk__gt=OuterRef("pk"), state__in=UNFINISHED)
    # Use scalar subqueries, because the planner might turn EXISTS into a join that reads all entries.
    own = SequenceEntry.objects.using(using).filter(job_id=OuterRef("pk"))
    holding = own.alias(later=Subquery(later.values("pk")[:1])).filter(later__isnull=False)
    return Q(sequence=None) | Q(IsNull(Subquery(holding.values("pk")[:1]), True))
