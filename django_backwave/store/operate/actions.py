"""Cancels and requeues jobs, and records operators' actions.

``adjust`` has what they change of jobs that wait, ``pause`` queues and names, ``matching`` many jobs at once.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Q
from django.db.models.functions import Coalesce

from django_backwave import add_ons
from django_backwave.base.internal_signals import cut_short
from django_backwave.core.actions import CancelResult, RequeueResult
from django_backwave.core.bounds import ACTOR_LENGTH, LAST_ATTEMPT
from django_backwave.core.states import PENDING, REQUEUEABLE, UNFINISHED, JobState
from django_backwave.models import Action, Job
from django_backwave.store import celery, keys
from django_backwave.store.database import clock, notify
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import waiting
from django_backwave.store.ends import DISCARDED, cancelling
from django_backwave.store.latches import rows, shut
from django_backwave.store.operate import locks, outdated

_REQUEUEABLE = tuple(state.value for state in REQUEUEABLE)


def cancel(
    job_ids: Iterable[UUID],
    *,
    matching: Q | None = None,
    actor: str = "",
    using: str,
    now: datetime | None = None,
) -> dict[UUID, CancelResult]:
    """Cancel jobs (G8), and return what that did to each one that exists.

    READY and WAITING jobs are CANCELLED at once. A RUNNING job gets a flag, which its next heartbeat reads.
    Jobs that have finished, or are no longer ``matching``, don't change. Joins the caller's transaction, and
    records an Action if ``actor`` is given.
    """
    ids = list(job_ids)
    with locks.of_jobs(ids, using=using):
        states = locked_states(ids, using, matching)
        pending = Q(state__in=PENDING)
        at = clock.instant(using, now)
        # One UPDATE that decides for each row: two would miss a job that moves between them.
        Job.objects.using(using).filter(pk__in=states, state__in=UNFINISHED).update(
            cancel_requested_at=Coalesce("cancel_requested_at", at), **cancelling(pending, at, using=using)
        )
        failpoint("cancel: rows written")
        results = {job_id: _cancel_result(state) for job_id, state in states.items()}
        done = {job_id: results[job_id].value for job_id in states if states[job_id] in UNFINISHED}
        record("cancel", done, actor=actor, at=at, using=using)
        ended = [job_id for job_id, state in states.items() if state in PENDING]
        cut_short.send(None, job_ids=ended, using=using, killed=False)
    return results


def _cancel_result(state: int) -> CancelResult:
    if state in PENDING:
        return CancelResult.CANCELLED
    if state == JobState.RUNNING:
        return CancelResult.ASKED_TO_STOP
    return CancelResult.ALREADY_FINISHED


def requeue(
    job_ids: Iterable[UUID],
    *,
    reset_failures: bool = True,
    spare_discarded: bool = False,
    spare_outdated: bool = False,
    matching: Q | None = None,
    actor: str = "",
    using: str,
    now: datetime | None = None,
) -> dict[UUID, RequeueResult]:
    """Send dead-lettered, quarantined and cancelled jobs back, due now; return what that did to each.

    A job doesn't change if another generation of its key is unfinished, or if it is no longer ``matching``.
    ``attempt`` is never reset, because the fence relies on it. Children that wait to run wait for the job
    again (G14). Joins the caller's transaction, and records an Action if ``actor`` is given.
    """
    ids = list(job_ids)
    of_children = keys.ids_of(shut.let_go(ids, using=using), using=using)
    with locks.holding(keys.ids_of(ids, using=using) | of_children, ids, using=using):
        busy = keys.hold(ids, among=_REQUEUEABLE, using=using, now=now)
        _children_let_go(ids, using)  # for their keys, which come before all jobs
        states = locked_states(ids, using, matching)
        # The row that keeps an enqueue from being applied too late is no job, and no claim would take it.
        spent = Job.objects.using(using).filter(pk__in=states, attempt=LAST_ATTEMPT)
        never = set(spent.values_list("pk", flat=True))
        at = clock.instant(using, now)
        discarded = Job.objects.using(using).filter(DISCARDED, pk__in=states if spare_discarded else ())
        spared = set(discarded.values_list("pk", flat=True))
        newest = outdated.among((pk for pk, state in states.items() if state in _REQUEUEABLE), using=using)
        old = newest.keys() if spare_outdated else set()
        superseded = outdated.superseded(newest, using=using)
        going = states.keys() - busy - never - spared - old - superseded
        Job.objects.using(using).filter(pk__in=going, state__in=_REQUEUEABLE).update(
            **({"failures": 0} if reset_failures else {}),
            cancel_requested_at=None,
            unroutable_since=None,
            first_due_at=None,
            expires_at=None,
            started_at=None,
            finished_at=None,
            cause="",
            output=None,
            due_at=at,
            state=JobState.READY.value,
        )
        requeued = [job_id for job_id in going if states[job_id] in _REQUEUEABLE]
        celery.mark_requeued(requeued, using=using)
        add_ons.call("requeued", requeued, using=using)
        shut.for_requeued(requeued, using=using)
        for children in _children_let_go(requeued, using):
            shut.call_back(requeued, children, using=using)
        failpoint("requeue: rows written")
        results = {job_id: _requeue_result(state, job_id in busy) for job_id, state in states.items()}
        results |= dict.fromkeys(old, RequeueResult.OUTDATED)
        results |= dict.fromkeys(spared, RequeueResult.DISCARDED)
        results |= dict.fromkeys(superseded, RequeueResult.SUPERSEDED)
        results |= dict.fromkeys(never, RequeueResult.NOT_REQUEUEABLE)
        done = {
            job_id: result.value for job_id, result in results.items() if result is RequeueResult.REQUEUED
        }
        record("requeue", done, actor=actor, at=at, using=using)
        if done:
            notify.wake({notify.ANYWHERE}, using=using)
        outdated.warn({pk: newest[pk] for pk in done if pk in newest})
    return results


def _children_let_go(job_ids: list[UUID], using: str) -> list[tuple[UUID, ...]]:
    """Lock the keys of the children that must wait again if these jobs are requeued; return slices."""
    slices = list(batched(shut.let_go(job_ids, using=using), rows.BATCH))
    for children in slices:
        keys.lock_of_pending(children, using=using)
    return slices


def _requeue_result(state: int, busy: bool) -> RequeueResult:
    if state not in _REQUEUEABLE:
        return RequeueResult.NOT_REQUEUEABLE
    return RequeueResult.KEY_BUSY if busy else RequeueResult.REQUEUED


def record(verb: str, done: Mapping[UUID, str], *, queue: str = "", actor: str, at: Any, using: str) -> None:
    """Write one Action for each job that changed, with what came of it."""
    # A reschedule is always recorded, because ``store/rewind.py`` must not move a time that somebody chose.
    if actor or verb == "reschedule":
        Action.objects.using(using).bulk_create(
            Action(at=at, actor=actor[:ACTOR_LENGTH], verb=verb, job_id=job_id, queue=queue, result=result)
            for job_id, result in done.items()
        )


def locked_states(job_ids: Iterable[UUID], using: str, matching: Q | None = None) -> dict[UUID, int]:
    """Lock the jobs that exist, and still match, in id order, and return the state of each."""
    ids = list(job_ids)
    keys.lock_of_pending(ids, using=using)
    jobs = Job.objects.using(using).filter(matching or Q(), pk__in=ids).order_by("pk")
    return dict(waiting(jobs, using=using).values_list("pk", "state"))
