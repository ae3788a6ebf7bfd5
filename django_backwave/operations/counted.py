"""Counts and changes jobs by a filter, for the admin, ``backwave_jobs`` and the ``*_matching`` functions.

A change that somebody confirms counts first, and keeps the ids of its jobs. Each transaction changes at most
``BATCH_SIZE`` jobs, and checks the filter again under their locks. So a job that has entered the selection
since the count is not touched, and neither is one that has left it.

This module needs the models, so ``operations`` imports it only inside functions.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial
from itertools import batched
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django.db.models import Q

from django_backwave.client.name_checks import check_discard_done_flag, check_operator_note
from django_backwave.core.states import PENDING, JobState
from django_backwave.models import Job
from django_backwave.operations import conditions
from django_backwave.operations.effects import Effects, predict_effects
from django_backwave.store.latches.descendants import CANCELLED_BY_PARENT
from django_backwave.store.operate import actions, bulk, change_jobs, discard, refusals

type Verb = Literal["cancel", "requeue", "discard", "run_now"]

_REFUSAL_PREDICTORS: dict[Verb, Callable[..., Mapping[UUID, Enum]]] = {
    "requeue": refusals.predict_for_requeue,
    "run_now": refusals.predict_for_run_now,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The jobs that match ``where``, and that the verb can change.

    ``states`` are those in the filter. ``visible`` is the part of ``where`` that the user can't choose.
    """

    verb: Verb
    where: Q
    visible: Q = field(default_factory=Q)
    states: Collection[JobState] = ()
    using: str
    only: bulk.IdFilter = list

    @classmethod
    def from_filters(cls, verb: Verb, *, using: str, **filters: Any) -> "Selection":
        """Select by the filters of the ``*_matching`` functions. Raises TypeError or ValueError."""
        is_for_pending, state, lane = verb in ("cancel", "run_now"), filters.get("state"), filters.get("lane")
        where = conditions.build_job_filter(**filters, or_laneless=is_for_pending)
        if verb == "discard":
            conditions.check_discardable(state)
        only: bulk.IdFilter = list
        if lane and is_for_pending:
            only = partial(conditions.filter_ids_by_lane, lane, using=using)
        return cls(verb=verb, where=where, states=conditions.parse_states(state), using=using, only=only)

    def narrowed_to(self, condition: Q) -> "Selection":
        """Return the selection of those jobs that also meet a further condition."""
        return replace(self, where=self.where & condition)

    def change_next_batch(self, cursor: UUID | None, **options: Any) -> "ChangedBatch":
        """Change the batch that starts at ``cursor``, without a count. ``options`` are as for ``change``."""
        ids, rest = self._next_batch(cursor)
        batches = _change_in_batches(self, self.only(ids), self.condition, options)
        return ChangedBatch({pk: result for results in batches for pk, result in results.items()}, rest)

    def count(
        self, *, start: UUID | None = None, limit: int | None = None, max_scans: int | None = None
    ) -> "CountedJobs":
        """Find the jobs from the cursor ``start`` on, up to about ``limit`` jobs or ``max_scans`` batches."""
        if start is None and self.takes_ended_jobs:
            start = bulk.initial_requeue_cursor(using=self.using)
        found: dict[UUID, None] = {}
        cursor, scans = start, 0
        while True:
            ids, end = self._next_batch(cursor)
            found |= dict.fromkeys(self.only(ids))
            # A batch has no bound if its jobs belong together. The next count finds the rest of it again.
            if limit is not None and cursor is not None and len(found) > 2 * limit:
                return self._counted(list(found)[:limit], start, cursor)
            cursor, scans = end, scans + 1
            if cursor is None or scans == max_scans or (limit is not None and len(found) >= limit):
                return self._counted(list(found), start, cursor)

    def _counted(self, found: list[UUID], start: UUID | None, rest: UUID | None) -> "CountedJobs":
        predict = _REFUSAL_PREDICTORS.get(self.verb)
        left_out = predict(found, using=self.using) if predict else {}
        job_ids = [job_id for job_id in found if job_id not in left_out]
        return CountedJobs(selection=self, job_ids=job_ids, left_out=left_out, start=start, rest=rest)

    @property
    def takes_ended_jobs(self) -> bool:
        """Whether the verb is for jobs that have ended."""
        return self.verb in ("requeue", "discard")

    @property
    def condition(self) -> Q:
        """The filter, together with the states that the verb accepts."""
        match self.verb:
            case "cancel":
                return self.where & bulk.CANCELLABLE
            case "run_now":
                return self.where & Q(state__in=sorted(PENDING))
            case "requeue":
                return self.where & bulk.requeueable(self.states)
        return self.where

    def _next_batch(self, cursor: UUID | None) -> bulk.Batch:
        match self.verb:
            case "requeue":
                return bulk.next_batch_to_requeue(self.condition, cursor, self.using, states=self.states)
            case "discard":
                return bulk.next_batch_to_discard(self.condition, cursor, self.using, states=self.states)
        return bulk.next_batch_by_id(self.condition, cursor, self.using)


class ChangedBatch(NamedTuple):
    """The result for each job of one batch. ``rest`` is the next batch's cursor, or None at the end."""

    results: dict[UUID, Enum]
    rest: UUID | None


class ChangedJobs(NamedTuple):
    """The results of a confirmed change. A counted job that had left the selection by then has none.

    ``effects`` are those on other jobs at the time of the change, and may differ from those at the count.
    """

    results: dict[UUID, Enum]
    effects: Effects


@dataclass(frozen=True, slots=True, kw_only=True)
class CountedJobs:
    """The jobs that a count has found, in the order in which they are changed.

    ``start`` is the cursor at which the count began. ``rest`` is the cursor for the next count, or None if
    this one has reached the end. ``left_out`` has the jobs that match but can't be changed, with the reasons.
    """

    selection: Selection
    job_ids: list[UUID]
    left_out: Mapping[UUID, Enum] = field(default_factory=dict)
    start: UUID | None
    rest: UUID | None

    def change(
        self, *, after_batch: Callable[[Mapping[UUID, Enum]], None] = lambda _: None, **options: Any
    ) -> ChangedJobs:
        """Change the jobs, and pass the results of each transaction to ``after_batch``.

        Each verb takes the option ``actor``. A requeue also takes ``reset_failures`` and ``spare_outdated``,
        and its results include the descendants. A discard also takes ``note`` and ``done``.
        """
        matching = self.selection.condition
        if self.selection.takes_ended_jobs and self.start is not None:
            # Spare a job that was requeued after the count and has failed again: nobody saw that failure.
            matching &= bulk.ended_before(self.start)
        elif self.selection.verb == "cancel":
            # A parent may have cancelled a counted job since. That parent's requeue must not restore it.
            matching |= self.selection.visible & CANCELLED_BY_PARENT
        verb, using = self.selection.verb, self.selection.using
        still_matching = bulk.matching_ids(Job.objects.using(using).filter(matching), self.job_ids)
        effects = predict_effects(verb, still_matching, options, for_answer=True, using=using)
        results: dict[UUID, Enum] = {}
        for batch_results in _change_in_batches(self.selection, self.job_ids, matching, options):
            after_batch(batch_results)
            results |= batch_results
        return ChangedJobs(results, effects.not_covered_by(verb, results))


def _change_in_batches(
    selection: Selection, job_ids: list[UUID], matching: Q, options: dict[str, Any]
) -> Iterator[Mapping[UUID, Enum]]:
    for batch in batched(job_ids, bulk.BATCH_SIZE):
        yield _STORE_FUNCTIONS[selection.verb](batch, matching=matching, using=selection.using, **options)


def _discard(job_ids: Collection[UUID], *, note: str = "", done: bool | None = None, **how: Any) -> Any:
    return discard.discard(job_ids, note=check_operator_note(note), done=check_discard_done_flag(done), **how)


_STORE_FUNCTIONS: dict[Verb, Callable[..., Mapping[UUID, Enum]]] = {
    "cancel": actions.cancel_in_detail,
    "requeue": partial(actions.requeue, spare_expired=True),
    "discard": _discard,
    "run_now": change_jobs.run_now,
}
