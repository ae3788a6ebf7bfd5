"""Predicts what a cancel, a discard or a requeue does to other jobs than those that it is given.

These reads take no lock. Make them before the change, because afterwards a sweep may be changing the jobs.
This module needs the models, so ``operations`` doesn't import it.
"""

from collections import Counter
from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import batched
from uuid import UUID

from django_backwave.core.actions import CancelResult, DiscardResult, RequeueResult
from django_backwave.core.latches import HOLD, IfFailed, cancels_child, opens_latch
from django_backwave.core.states import (
    CANCELLED,
    GIVEN_UP,
    REQUEUEABLE,
    RUNNING,
    SUCCEEDED,
    UNFINISHED,
    WAITING,
    JobState,
)
from django_backwave.store import sequences
from django_backwave.store.enqueue.unique import existing_jobs
from django_backwave.store.latches import add, descendants, queries, unblock
from django_backwave.store.operate import outdated_generations, refusals
from django_backwave.store.sequences.heads import entries_with_job_state, job_state

#: A search for descendants stops after this many jobs, or this many levels, which cost a query each.
MAX_DESCENDANTS = 10_000
MAX_LEVELS = 200

#: The most latches that one query reads. A batch has a latch for each of its jobs, but only one child.
_MAX_LATCHES = 100_000

#: The results of which effects on other jobs follow.
_CAUSING_RESULTS = frozenset[Enum](
    (CancelResult.CANCELLED, CancelResult.ASKED_TO_STOP, DiscardResult.DISCARDED, RequeueResult.REQUEUED)
)


class Effect(Enum):
    """What becomes of a job because an earlier job is changed. A job with several has the first."""

    CANCELLED = auto()
    #: Its ``wait_for()`` step fails, so it becomes a dead letter unless its handler catches that.
    WAIT_FAILS = auto()
    #: It stops waiting for a parent that has not done its work.
    UNBLOCKED = auto()
    #: It is cancelled or stops waiting if a job with ``WAIT_FAILS`` becomes a dead letter.
    AFTER_FAILED_WAIT = auto()
    #: It runs without an earlier job of its sequence.
    MOVES_UP = auto()
    #: It was cancelled because of an earlier job, and is requeued.
    RESTORED = auto()
    #: It was cancelled because of an earlier job, but can't be requeued with it.
    STAYS_CANCELLED = auto()
    #: It had stopped waiting for a failed parent, and waits for it again.
    WAITS_AGAIN = auto()


_EFFECTS_OF_REQUEUE = frozenset({Effect.RESTORED, Effect.STAYS_CANCELLED, Effect.WAITS_AGAIN})
_EFFECTS_OF_END = frozenset(Effect) - _EFFECTS_OF_REQUEUE


@dataclass(frozen=True, slots=True)
class Effects:
    """The other jobs that a change reaches.

    ``undercounted`` has the effects whose search stopped at a bound, so that more jobs may have them.
    ``depends_on_running_job`` is True if a job is only asked to stop, and may succeed instead.
    """

    by_job: Mapping[UUID, Effect] = field(default_factory=dict)
    undercounted: frozenset[Effect] = frozenset()
    depends_on_running_job: bool = False

    def __or__(self, other: Effects) -> Effects:
        by_job = dict(self.by_job)
        for job_id, effect in other.by_job.items():
            by_job[job_id] = min(effect, by_job.get(job_id, effect), key=lambda each: each.value)
        return Effects(
            by_job,
            self.undercounted | other.undercounted,
            self.depends_on_running_job or other.depends_on_running_job,
        )

    def counts(self) -> dict[Effect, int]:
        """Return the number of jobs for each effect that occurs, in the order of ``Effect``."""
        counts = Counter(self.by_job.values())
        return {effect: counts[effect] for effect in Effect if counts[effect]}

    def jobs_with(self, effect: Effect) -> set[UUID]:
        """Return the jobs that have this effect."""
        return {job_id for job_id, each in self.by_job.items() if each is effect}

    def without(self, job_ids: Container[UUID]) -> Effects:
        """Leave out these jobs."""
        by_job = {job_id: effect for job_id, effect in self.by_job.items() if job_id not in job_ids}
        return Effects(by_job, self.undercounted, self.depends_on_running_job)

    def not_covered_by(self, verb: str, results: Mapping[UUID, Enum]) -> Effects:
        """Return the predicted effects that an operation's real results don't state or contradict."""
        if _CAUSING_RESULTS.isdisjoint(results.values()):
            return Effects()
        # A requeue returns a result for each job that it has really restored.
        return self.without({*results, *(self.jobs_with(Effect.RESTORED) if verb == "requeue" else ())})


def predict_effects(
    verb: str,
    job_ids: Collection[UUID],
    options: Mapping[str, object],
    *,
    for_answer: bool = False,
    using: str,
) -> Effects:
    """Return what an operation with these ``options`` would do to other jobs, if it were made now.

    With ``for_answer``, the prediction is only right once ``not_covered_by`` has applied the real results.
    """
    accepted = {"cancel": UNFINISHED, "discard": GIVEN_UP, "requeue": REQUEUEABLE}.get(verb)
    if accepted is None:
        return Effects()
    states = {pk: state for pk, state in queries.states_by_id(job_ids, using).items() if state in accepted}
    if verb == "requeue":
        requeued = _requeueable_jobs(states, spare_outdated=bool(options.get("spare_outdated")), using=using)
        effects = _cancelled_descendants(requeued, using)
        # The results will name the restored jobs, but not those of their children that wait again.
        if not for_answer or _reblocked_children(effects.by_job, using).by_job:
            effects = _predict_restores(effects, requeued, key_takers=requeued, using=using)
        effects |= _reblocked_children(requeued, using)
    elif options.get("done"):
        effects = _waiting_descendants(states, SUCCEEDED, using)
        effects |= _predict_restores(_cancelled_descendants(states, using), states, using=using)
        effects |= _later_jobs_in_sequences(set(states), using)
    else:
        effects = _waiting_descendants(states, CANCELLED, using, is_discard=verb == "discard")
        effects |= _descendants_of_failed_waits(effects.jobs_with(Effect.WAIT_FAILS), using)
        effects |= _later_jobs_in_sequences(states.keys() | effects.jobs_with(Effect.CANCELLED), using)
    return effects.without(states) | Effects(depends_on_running_job=RUNNING in states.values())


def _waiting_descendants(
    job_ids: Collection[UUID], end: int, using: str, *, is_discard: bool = False
) -> Effects:
    """Return what the sweep does to the descendants of jobs that end in the state ``end``."""
    effects, level, seen = Effects(), set(job_ids), set(job_ids)
    for _ in range(MAX_LEVELS):
        found = Effects()
        for batch in batched(level, queries.BATCH_SIZE):
            if len(effects.by_job) + len(found.by_job) >= MAX_DESCENDANTS:
                return effects | found | Effects(undercounted=_EFFECTS_OF_END)
            found |= _waiting_children(batch, end, using, is_discard=is_discard).without(job_ids)
        effects |= found
        level = found.jobs_with(Effect.CANCELLED) - seen
        if not level:
            return effects
        seen |= level
        end, is_discard = CANCELLED, False
    return effects | Effects(undercounted=_EFFECTS_OF_END)


def _waiting_children(parent_ids: Collection[UUID], end: int, using: str, *, is_discard: bool) -> Effects:
    latches = queries.shut_latches(using).filter(parent_id__in=parent_ids)
    columns = *unblock.LatchRow._fields, queries.related_job_column("child_id"), unblock.wait_step_of_child()
    rows = list(latches.values_list(*columns)[:_MAX_LATCHES])
    unblocked, failed, with_parts = set[UUID](), list[unblock.LatchRow](), set[UUID]()
    for *values, state, wait_step in rows:
        latch = unblock.LatchRow._make(values)
        # A job whose attempt has just enqueued its parts doesn't wait yet, but it will.
        if wait_step is not None and state in UNFINISHED:
            with_parts.add(latch.child_id)
        elif state != WAITING:
            continue
        if_failed = IfFailed.WAIT if is_discard and latch.if_failed == HOLD else latch.if_failed
        if opens_latch(if_failed, end):
            unblocked.add(latch.child_id)
        elif cancels_child(if_failed, end):
            failed.append(latch)
    by_job = dict.fromkeys(unblocked, Effect.UNBLOCKED)
    by_job |= {latch.child_id: Effect.WAIT_FAILS for latch in failed}
    by_job |= {
        each.child_id: Effect.CANCELLED for each in unblock.cancelling_latches(failed, with_parts, using)
    }
    return Effects(by_job, frozenset() if len(rows) < _MAX_LATCHES else _EFFECTS_OF_END)


def _descendants_of_failed_waits(job_ids: Collection[UUID], using: str) -> Effects:
    found = _waiting_descendants(job_ids, JobState.DEAD_LETTERED, using)
    return Effects(
        dict.fromkeys(found.by_job, Effect.AFTER_FAILED_WAIT), found.undercounted & {Effect.AFTER_FAILED_WAIT}
    )


def _later_jobs_in_sequences(leaving_ids: set[UUID], using: str) -> Effects:
    """Return the jobs that wait behind these jobs in their sequences."""
    entries, first_leaving = entries_with_job_state(using), dict[UUID, int]()
    for batch in batched(leaving_ids, queries.BATCH_SIZE):
        in_sequences = sequences.read_sequence_names(batch, using=using)
        for sequence_id, position in entries.filter(job_id__in=in_sequences).values_list("sequence_id", "pk"):
            first_leaving[sequence_id] = min(position, first_leaving.get(sequence_id, position))
    by_job: dict[UUID, Effect] = {}
    for batch in batched(first_leaving, queries.BATCH_SIZE):
        later = entries.filter(sequence_id__in=batch, pk__gt=min(first_leaving[each] for each in batch))
        limit = len(leaving_ids) + MAX_DESCENDANTS
        rows = list(later.values_list("sequence_id", "pk", "job_id", job_state())[:limit])
        for sequence_id, position, job_id, state in rows:
            if position > first_leaving[sequence_id] and state == WAITING and job_id not in leaving_ids:
                by_job[job_id] = Effect.MOVES_UP
        if len(rows) == limit or len(by_job) >= MAX_DESCENDANTS:
            return Effects(by_job, frozenset({Effect.MOVES_UP}))
    return Effects(by_job)


def _requeueable_jobs(job_ids: Collection[UUID], *, spare_outdated: bool, using: str) -> set[UUID]:
    newest = outdated_generations.find_outdated(job_ids, using=using)
    spared = newest if spare_outdated else outdated_generations.find_superseded(newest, using=using)
    return set(job_ids).difference(spared, *existing_jobs.find_blocked_by_key(job_ids, using=using))


def _cancelled_descendants(parent_ids: Collection[UUID], using: str) -> Effects:
    """Return the jobs that these parents' failure has cancelled, as if none of them were requeued."""
    children = descendants.latches_of_cancelled_children(using).values_list("child_id", flat=True).distinct()
    found, level = set[UUID](), set(parent_ids)
    for _ in range(MAX_LEVELS):
        batches, level = batched(level, queries.BATCH_SIZE), set()
        for batch in batches:
            if len(found) + len(level) < MAX_DESCENDANTS:
                level |= set(children.filter(parent_id__in=batch)[:MAX_DESCENDANTS]) - found
        found |= level
    is_complete = not level and len(found) < MAX_DESCENDANTS
    by_job = dict.fromkeys(found, Effect.STAYS_CANCELLED)
    return Effects(by_job, frozenset() if is_complete else _EFFECTS_OF_REQUEUE).without(parent_ids)


def _predict_restores(
    cancelled: Effects, parent_ids: Collection[UUID], *, key_takers: Collection[UUID] = (), using: str
) -> Effects:
    """Decide which ``cancelled`` descendants are requeued. ``key_takers`` are requeued before them."""
    if not (found := cancelled.by_job.keys()):
        return cancelled
    refused = {
        *refusals.predict_for_requeue(found, using=using),
        *outdated_generations.find_outdated(found, using=using),
        *outdated_generations.find_outdated(key_takers, using=using).values(),
    }
    restored = descendants.restorable_jobs(found - refused, requeued=parent_ids, using=using)
    # Past the bound, a parent that seems to stay cancelled may be one that the search has not reached.
    staying = cancelled.without(found - refused) if cancelled.undercounted else cancelled
    return staying | Effects(dict.fromkeys(restored, Effect.RESTORED)) | _reblocked_children(restored, using)


def _reblocked_children(parent_ids: Collection[UUID], using: str) -> Effects:
    by_job: dict[UUID, Effect] = {}
    for batch in batched(parent_ids, queries.BATCH_SIZE):
        children = add.children_freed_by_failure(batch, limit=MAX_DESCENDANTS, using=using)
        by_job |= dict.fromkeys(children, Effect.WAITS_AGAIN)
        if len(by_job) >= MAX_DESCENDANTS:
            return Effects(by_job, frozenset({Effect.WAITS_AGAIN}))
    return Effects(by_job)
