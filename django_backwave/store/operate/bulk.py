"""Cancels, requeues or discards all jobs that match a filter, in batches.

A cancel scans by id, from the newest job to the oldest. A requeue and a discard scan by finish time, latest
first, so they never read unfinished or succeeded jobs. Each scan visits a job once, and ignores jobs that are
enqueued or end meanwhile. Each step reads a bounded number of rows. Each transaction changes at most
``BATCH_SIZE`` jobs, and checks the filter again under their locks. A requeue skips discarded jobs.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import partial
from itertools import batched
from typing import cast
from uuid import UUID

from django.db.models import Q, QuerySet

from django_backwave import mistakes
from django_backwave.base.timestamps import to_utc
from django_backwave.core.actions import RequeueResult
from django_backwave.core.latches import IfFailed
from django_backwave.core.states import CANCELLED, GIVEN_UP, REQUEUEABLE, UNFINISHED, JobState
from django_backwave.models import Job, Latch
from django_backwave.models.fields import timestamp_order
from django_backwave.models.readable import Readable
from django_backwave.store.common.end_columns import DISCARDED
from django_backwave.store.database import clock
from django_backwave.store.latches.descendants import CANCELLED_BY_PARENT
from django_backwave.store.operate import actions
from django_backwave.store.operate.discard import discard

#: The most jobs that one step changes.
BATCH_SIZE = 1000

#: The most rows that one step reads.
PAGE_SIZE = 20_000

#: A count stops after this many matching jobs, or after reading this many pages of ``PAGE_SIZE`` rows.
MAX_COUNTED = 10_000
MAX_PAGES = 25

#: The most job ids that a count returns as examples.
MAX_EXAMPLES = 10

type IdFilter = Callable[[list[UUID]], list[UUID]]


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchResult:
    """The result for each job of one batch. ``before``: where the next batch starts; None at the end."""

    results: Mapping[UUID, Enum]
    before: UUID | None


@dataclass(frozen=True, slots=True, kw_only=True)
class MatchCount:
    """How many jobs match. ``exact`` is False if counting stopped at its bound, so that there may be more."""

    number: int
    exact: bool
    examples: tuple[UUID, ...] = field(default=(), compare=False)
    keyed: tuple[UUID, ...] = field(default=(), compare=False)  # the matching jobs with a key, if requested
    sequences: frozenset[str] = field(default=frozenset(), compare=False)  # the jobs' sequences, if requested


def cancel_batch(
    matching: Q, *, before: UUID | None = None, only: IdFilter = list, actor: str = "", using: str
) -> BatchResult:
    """Cancel a batch of matching unfinished jobs with an id below ``before``. ``only`` filters the ids."""
    where = matching & CANCELLABLE
    return _run_batch_by_id(
        lambda ids, **how: actions.cancel(only(ids), **how), where, before, actor=actor, using=using
    )


def requeue_batch(
    matching: Q,
    *,
    state: JobState | None = None,
    before: UUID | None = None,
    reset_failures: bool = True,
    spare_outdated: bool = False,
    warn_of_cancelled: bool = False,
    actor: str = "",
    using: str,
) -> BatchResult:
    """Requeue a batch of the matching jobs that may be requeued. ``state`` restricts them to one state."""
    requeue = partial(actions.requeue, reset_failures=reset_failures, spare_outdated=spare_outdated)
    matching &= ~DISCARDED
    # A UUID with a version is a job id, which release 0.1 returned as ``before``. Continue by id, as it did.
    if before is not None and before.version is not None:
        return _run_batch_by_id(requeue, matching & REQUEUEABLES, before, actor=actor, using=using)
    ids, end = _next_ended_batch(matching, _selected_states(state, REQUEUEABLE), before, using)
    remaining = _jobs_left_to_requeue(matching, state, _cursor_to_time(before), using)
    ids = list(dict.fromkeys([*_ancestors_to_requeue(ids, remaining), *ids]))
    ids = list(dict.fromkeys([*_cancelled_in_sequences(ids, remaining), *ids]))
    results: dict[UUID, Enum] = {}
    cancelled_directly = _matching_ids(
        Job.objects.using(using).filter(CANCELLED_DIRECTLY), ids if warn_of_cancelled else ()
    )
    for batch in batched(ids, BATCH_SIZE):
        results |= requeue(batch, matching=matching & REQUEUEABLES, actor=actor, using=using)
    _warn_of_cancelled([id for id in cancelled_directly if results.get(id) is RequeueResult.REQUEUED], using)
    return BatchResult(results=results, before=end)


def discard_batch(
    matching: Q,
    *,
    state: JobState | None = None,
    before: UUID | None = None,
    note: str = "",
    done: bool | None = None,
    actor: str = "",
    using: str,
) -> BatchResult:
    """Discard a batch of the matching dead letters. ``state`` restricts them to one state."""
    ids, end = _next_ended_batch(matching, _selected_states(state, GIVEN_UP), before, using)
    results: dict[UUID, Enum] = {}
    for batch in batched(ids, BATCH_SIZE):
        results |= discard(batch, note=note, done=done, matching=matching, actor=actor, using=using)
    return BatchResult(results=results, before=end)


def _selected_states(state: JobState | None, among: Collection[JobState]) -> list[JobState]:
    return [each for each in sorted(among) if state in (None, each)]


def _next_ended_batch(
    matching: Q, states: list[JobState], before: UUID | None, using: str
) -> tuple[list[UUID], UUID | None]:
    """Return a batch of the matching jobs that ended before the cursor ``before``, and the next cursor."""
    querysets, end = next(_job_pages_by_finish_time(states, _cursor_to_time(before), using))
    querysets = [queryset.filter(matching) for queryset in querysets]
    # Keep jobs with the same finish time in one batch, because the cursor is only a finish time.
    if (full := _nth_latest_finish_time(querysets, BATCH_SIZE)) is not None:
        querysets, end = [queryset.filter(finished_at__gte=full) for queryset in querysets], full
    ids = sorted((pk for queryset in querysets for pk in queryset.values_list("pk", flat=True)), reverse=True)
    return ids, None if end is None else _time_to_cursor(end)


def _warn_of_cancelled(job_ids: list[UUID], using: str) -> None:
    for pk, name in Job.objects.using(using).filter(pk__in=job_ids[:1]).values_list("pk", "name"):
        more = f", and {len(job_ids) - 1:,} more like it" if job_ids[1:] else ""
        text = (
            f"requeue_matching() without state has requeued the job {pk} of {name}, which was cancelled or "
            f"had expired{more}. Give state=JobState.DEAD_LETTERED to leave such jobs alone, or "
            "state=[JobState.DEAD_LETTERED, JobState.QUARANTINED, JobState.CANCELLED] if you mean them too."
        )
        mistakes.warn("requeue_of_cancelled", name, text, about=pk)


def _related_ids(
    latches: QuerySet[Latch], ids: Iterable[UUID], match_column: str, result_column: str
) -> set[UUID]:
    batches = (latches.filter(**{f"{match_column}__in": batch}) for batch in batched(ids, BATCH_SIZE))
    return {id for batch in batches for id in batch.values_list(result_column, flat=True)}


def _matching_ids(jobs: QuerySet[Job], ids: Iterable[UUID]) -> list[UUID]:
    return [
        pk
        for batch in batched(ids, BATCH_SIZE)
        for pk in jobs.filter(pk__in=batch).values_list("pk", flat=True)
    ]


def _jobs_left_to_requeue(
    matching: Q, state: JobState | None, before: datetime | None, using: str
) -> QuerySet[Job]:
    jobs = Job.objects.using(using).filter(matching & REQUEUEABLES)
    jobs = jobs if state is None else jobs.filter(state=state.value)
    return jobs if before is None else jobs.filter(finished_at__lt=before)


def _cancelled_in_sequences(ids: list[UUID], jobs: QuerySet[Job]) -> list[UUID]:
    """Return the cancelled ``jobs`` that share a sequence with a cancelled job in ``ids``, oldest first.

    A requeued job goes to the end of its sequence, so requeueing the newest first would reverse their order.
    """
    cancelled = jobs.filter(state=CANCELLED, sequence__isnull=False)
    found = (cancelled.filter(pk__in=batch) for batch in batched(ids, BATCH_SIZE))
    names = {name for some in found for name in some.values_list("sequence", flat=True)}
    found = (cancelled.filter(sequence__in=batch) for batch in batched(names, BATCH_SIZE))
    return [pk for some in found for pk in some.order_by("enqueued_at", "pk").values_list("pk", flat=True)]


def _ancestors_to_requeue(ids: list[UUID], jobs: QuerySet[Job]) -> list[UUID]:
    """Return the ancestors among ``jobs`` that must be requeued before ``ids``, oldest first.

    A child with "run_anyway" that was requeued first could start before its parent's batch is requeued.
    """
    latches = Latch.objects.using(jobs.db).filter(if_failed=IfFailed.RUN_ANYWAY)
    found, level = set[UUID](), set(ids)
    while level:
        level = set(_matching_ids(jobs, _related_ids(latches, level, "child_id", "parent_id") - found))
        found |= level
    return sorted(found)


def initial_requeue_cursor(*, using: str) -> UUID:
    """Return a ``before`` cursor that limits a bulk requeue to the jobs that have ended by now."""
    last = _nth_latest_finish_time(_ended_jobs_by_state(sorted(REQUEUEABLE), using), 1) or clock.read(using)
    return _time_to_cursor(last + _MICROSECOND)


CANCELLABLE = Q(state__in=sorted(UNFINISHED))
REQUEUEABLES = Q(state__in=sorted(state.value for state in REQUEUEABLE))

#: Matches jobs that were cancelled directly, or have expired. A parent's requeue doesn't restore them.
CANCELLED_DIRECTLY = Q(state=CANCELLED) & ~CANCELLED_BY_PARENT


def count(matching: Q, *, using: str) -> MatchCount:
    """Count the matching jobs, newest first, up to ``MAX_COUNTED``."""
    return _count_page_by_page(
        matching, (([page.order_by("-pk")], end) for page, end in _job_pages_by_id(None, using))
    )


def count_requeueable(matching: Q, *, state: JobState | None = None, using: str) -> MatchCount:
    """Count the matching jobs that may be requeued, up to ``MAX_COUNTED``."""
    return _count_page_by_page(
        matching & ~DISCARDED,
        _job_pages_by_finish_time(_selected_states(state, REQUEUEABLE), None, using),
        with_keyed=True,
    )


def count_discardable(matching: Q, *, state: JobState | None = None, using: str) -> MatchCount:
    """Count the matching dead letters, up to ``MAX_COUNTED``."""
    return _count_page_by_page(
        matching,
        _job_pages_by_finish_time(_selected_states(state, GIVEN_UP), None, using),
        with_sequences=True,
    )


def _count_page_by_page(
    matching: Q,
    pages: Iterator[tuple[list[QuerySet[Job]], object]],
    *,
    with_keyed: bool = False,
    with_sequences: bool = False,
) -> MatchCount:
    number, examples, keyed = 0, list[UUID](), list[UUID]()
    sequences = set[str]()

    def so_far(*, exact: bool) -> MatchCount:
        return MatchCount(
            number=min(number, MAX_COUNTED),
            exact=exact,
            examples=tuple(examples),
            keyed=tuple(keyed),
            sequences=frozenset(sequences),
        )

    for seen, (querysets, end) in enumerate(pages, start=1):
        for queryset in (queryset.filter(matching) for queryset in querysets):
            found = queryset[: MAX_COUNTED + 1 - number].count()
            ids = cast("Readable[Job]", queryset).only("pk").readable().values_list("pk", flat=True)
            examples += ids[: min(found, MAX_EXAMPLES - len(examples))]  # an empty slice costs no query
            keyed += ids.filter(key__isnull=False)[: found if with_keyed else 0]
            if with_sequences:
                sequences.update(filter(None, queryset.values_list("sequence", flat=True)[:found]))
            number += found
            if number > MAX_COUNTED:
                return so_far(exact=False)
        if seen == MAX_PAGES and end is not None:
            return so_far(exact=False)
    return so_far(exact=True)


def _run_batch_by_id(
    operation: Callable[..., Mapping[UUID, Enum]], matching: Q, before: UUID | None, *, actor: str, using: str
) -> BatchResult:
    page, end = next(_job_pages_by_id(before, using))
    ids = list(page.filter(matching).order_by("-pk").values_list("pk", flat=True)[:BATCH_SIZE])
    results = operation(ids, matching=matching, actor=actor, using=using) if ids else {}
    return BatchResult(results=results, before=ids[-1] if len(ids) == BATCH_SIZE else end)


def _job_pages_by_id(before: UUID | None, using: str) -> Iterator[tuple[QuerySet[Job], UUID | None]]:
    """Yield pages of the jobs with ids below ``before``, each with its lowest id (None for the last)."""
    while True:
        jobs = Job.objects.using(using)
        rest = jobs.all() if before is None else jobs.filter(pk__lt=before)
        ends = rest.order_by("-pk").values_list("pk", flat=True)[PAGE_SIZE - 1 : PAGE_SIZE]
        end = next(iter(ends), None)
        yield (rest if end is None else rest.filter(pk__gte=end)), end
        if end is None:
            return
        before = end


def _ended_jobs_by_state(states: list[JobState], using: str) -> list[QuerySet[Job]]:
    """Return one queryset of jobs for each of these states, ordered by finish time, latest first."""
    jobs = Job.objects.using(using).order_by(timestamp_order("finished_at", descending=True))
    return [jobs.filter(state=each.value) for each in states]


def _job_pages_by_finish_time(
    states: list[JobState], before: datetime | None, using: str
) -> Iterator[tuple[list[QuerySet[Job]], datetime | None]]:
    """Yield pages of the jobs that ended before a time, latest first.

    A page is one queryset per state. It comes with its earliest finish time, or with None if it is the last.
    """
    ended = _ended_jobs_by_state(states, using)
    while True:
        earlier = Q(finished_at__isnull=False) if before is None else Q(finished_at__lt=before)
        rest = [jobs.filter(earlier) for jobs in ended]
        ends = [jobs.values_list("finished_at", flat=True)[PAGE_SIZE - 1 : PAGE_SIZE] for jobs in rest]
        before = max((to_utc(at) for each in ends for at in each if at), default=None)
        if before is None:
            # The last page also has the jobs without a finish time, whose rows were edited by hand.
            yield [*rest, *(jobs.filter(finished_at=None) for jobs in ended)], None
            return
        yield [jobs.filter(finished_at__gte=before) for jobs in rest], before


def _nth_latest_finish_time(querysets: list[QuerySet[Job]], nth: int) -> datetime | None:
    """Return the nth latest finish time in all these querysets together, or None if there are fewer jobs."""
    ends = [to_utc(at) for jobs in querysets for at in jobs.values_list("finished_at", flat=True)[:nth] if at]
    return sorted(ends)[-nth] if len(ends) >= nth else None


_FIRST, _LAST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


def _time_to_cursor(at: datetime) -> UUID:
    """Encode a finish time as a cursor for ``before``, which callers expect to be a UUID.

    Unlike a job's id, the UUID has no version, which is how the two are told apart.
    """
    return UUID(int=(at - _FIRST) // _MICROSECOND)


def _cursor_to_time(cursor: UUID | None) -> datetime | None:
    return None if cursor is None else _FIRST + min(cursor, _time_to_cursor(_LAST)).int * _MICROSECOND
