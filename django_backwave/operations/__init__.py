"""The admin's operations as functions.

Each takes ``actor`` and ``using``. The actor is who asks, for the record in Action. Without one, only
discards, reschedules, pauses and changes of limits are recorded. ``using`` is the database, by default the
one in which jobs are written.

Each joins the caller's transaction there. Without a transaction, those that go by a filter use one for each
slice of 1,000 jobs. With shards, those that take ids find each job's shard, and raise ForeignTransaction if a
transaction is open only elsewhere. The others need ``using`` or ``on_shard``.

``conditions.py``, ``names.py`` and ``limit_names.py`` check the input. The writes are in ``store/operate/``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING
from uuid import UUID

from django_backwave import conf
from django_backwave.client import discovery, limits, placement
from django_backwave.client.notes import Tag
from django_backwave.client.payload import (
    check_done,
    check_name,
    check_new_queue,
    check_note,
    check_queue,
    checked_instant,
    shown,
)
from django_backwave.core.actions import (
    CancelResult,
    ChangeResult,
    DiscardResult,
    PauseResult,
    RequeueResult,
    RescheduleResult,
    ResumeResult,
    RunAgain,
    RunAgainResult,
)
from django_backwave.core.bounds import HIGHEST, LOWEST
from django_backwave.core.limits import Numbers
from django_backwave.core.states import GIVEN_UP, REQUEUEABLE, TERMINAL, JobState
from django_backwave.core.user_input import Name, exact_name, read_name, text_in
from django_backwave.exceptions import InvalidJob
from django_backwave.operations import conditions
from django_backwave.operations.by_id import ById
from django_backwave.store.database.transactions import will_write

if TYPE_CHECKING:
    from django_backwave.models import Pause
    from django_backwave.store.operate.bulk import Slice

__all__ = [
    "CancelResult",
    "ChangeResult",
    "DiscardResult",
    "Matched",
    "PauseResult",
    "RequeueResult",
    "RescheduleResult",
    "ResumeResult",
    "RunAgain",
    "RunAgainResult",
    "cancel",
    "cancel_matching",
    "change",
    "discard",
    "discard_matching",
    "open_limit",
    "pause",
    "requeue",
    "requeue_matching",
    "reschedule",
    "reset_limit",
    "resume",
    "run_again",
    "run_now",
    "set_limit",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Matched:
    """The number of jobs with each result, of all that matched a filter.

    ``before`` is where to go on if only some slices were asked for; None: that was all.
    """

    counts: Mapping[Enum, int]
    before: UUID | None


def cancel(job_ids: Iterable[UUID | str], *, actor: str = "", using: str | None = None) -> ById[CancelResult]:
    """Cancel jobs (G8), and return what that did to each one that exists.

    A job that waits never runs. The handler of a running job is asked to stop.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> result = send_receipt.enqueue(7)
        >>> operations.cancel([result.id], actor="ana")
        {UUID('...'): <CancelResult.CANCELLED: 'cancelled'>}
    """
    from django_backwave.store.operate import actions

    return _where_they_are(partial(actions.cancel, actor=actor), job_ids, using)


def requeue(
    job_ids: Iterable[UUID | str], *, reset_failures: bool = True, actor: str = "", using: str | None = None
) -> ById[RequeueResult]:
    """Let dead-lettered, quarantined and cancelled jobs run again; return what that did to each.

    A job is due now, unless it has never started and its due time is still to come. Its expiry is removed.
    The jobs that were cancelled only because of them wait for them again, and are in the answer too.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        reset_failures: Whether each job gets all of its attempts again, or only those that it had left.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> operations.requeue([dead_letter.id], actor="ana")
        {UUID('...'): <RequeueResult.REQUEUED: 'requeued'>}
    """
    from django_backwave.store.operate import actions

    return _where_they_are(
        partial(actions.requeue, reset_failures=reset_failures, actor=actor), job_ids, using
    )


def discard(
    job_ids: Iterable[UUID | str],
    *,
    note: str = "",
    done: bool | None = None,
    actor: str = "",
    using: str | None = None,
) -> ById[DiscardResult]:
    """Close dead-lettered and quarantined jobs without running them; return what that did to each.

    They become CANCELLED. No signal is sent, and no reaction is enqueued.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        note: Why the jobs are discarded; it is kept in the Action.
        done: True if the work was done by hand, so that their children run. False cancels the children.
            Default: cancel them, with a warning.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> operations.discard([dead_letter.id], note="Paid by bank transfer", done=True, actor="ana")
        {UUID('...'): <DiscardResult.DISCARDED: 'discarded'>}
    """
    from django_backwave.store.operate import discard as store

    closing = partial(store.discard, note=check_note(note), done=check_done(done), actor=actor)
    return _where_they_are(closing, job_ids, using)


def run_again(job_ids: Iterable[UUID | str], *, actor: str = "", using: str | None = None) -> ById[RunAgain]:
    """Enqueue the work of jobs with keys as new generations; return what that did for each.

    No generation of the key may be unfinished. The rows are copied, so the handler's code is not needed.
    A copy keeps the job's parents, and a ``run_after`` that is still to come, but not its expiry or its
    steps. The key's window starts again, and ``task_enqueued`` is not sent.

    If a parent is among the jobs, its child's copy waits for its copy. A parent that was pruned or cancelled
    doesn't keep a copy from running, but reading a pruned one raises ParentPruned.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> result = send_receipt.using(key="receipt:7").enqueue(7)
        >>> runs = run_jobs()
        >>> [again] = operations.run_again([result.id]).values()
        >>> again.result.name, again.generation
        ('ENQUEUED', 2)
    """
    from django_backwave.store.operate import run_again as again

    return _where_they_are(partial(again.run_again, names=discovery.names_of, actor=actor), job_ids, using)


def reschedule(
    job_ids: Iterable[UUID | str], due_at: datetime, *, actor: str = "", using: str | None = None
) -> ById[RescheduleResult]:
    """Set the due time of jobs that wait to run; return the result for each one that exists.

    A job keeps its expiry, even if that comes before the new time, and still waits for its parents.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        due_at: The new due time, aware under USE_TZ.
        actor: Who asks. The change is always recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> from datetime import timedelta
        >>> result = send_receipt.enqueue(7)
        >>> operations.reschedule([result.id], result.enqueued_at + timedelta(hours=1))
        {UUID('...'): <RescheduleResult.RESCHEDULED: 'rescheduled'>}
    """
    from django_backwave.store.operate import adjust

    at = checked_instant(due_at, "due_at")
    return _where_they_are(partial(adjust.reschedule, due_at=at, actor=actor), job_ids, using)


def run_now(
    job_ids: Iterable[UUID | str], *, actor: str = "", using: str | None = None
) -> ById[RescheduleResult]:
    """Make jobs that wait to run due now, even before their parents; return the result for each.

    A job that waits for an earlier one of its sequence is left as it is.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> result = send_receipt.using(after=dead_letter).enqueue(8)
        >>> operations.run_now([result.id])
        {UUID('...'): <RescheduleResult.RESCHEDULED: 'rescheduled'>}
    """
    from django_backwave.store.operate import adjust

    return _where_they_are(partial(adjust.run_now, actor=actor), job_ids, using)


def change(
    job_ids: Iterable[UUID | str],
    *,
    priority: int | None = None,
    queue: str | None = None,
    actor: str = "",
    using: str | None = None,
) -> ById[ChangeResult]:
    """Give jobs that wait to run another priority, queue, or both; return what that did to each.

    Args:
        job_ids: The jobs' ids, as UUIDs or strings.
        priority: The new priority, from -100 to 100. Default: unchanged.
        queue: The new queue. A job with a key can't change its queue. Default: unchanged.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> result = send_receipt.enqueue(7)
        >>> operations.change([result.id], priority=50, queue="urgent")
        {UUID('...'): <ChangeResult.CHANGED: 'changed'>}
    """
    from django_backwave.store.operate import adjust

    if priority is not None and not _is_priority(priority):
        raise ValueError(f"priority must be an integer from {LOWEST} to {HIGHEST}, got {shown(priority)}.")
    if queue is not None:
        check_new_queue(queue, "change()")
    return _where_they_are(
        partial(adjust.change, priority=priority, queue=queue, actor=actor), job_ids, using
    )


def pause(
    *, queue: str | None = None, name: str | None = None, actor: str = "", using: str | None = None
) -> PauseResult:
    """Stop workers from claiming a queue or job name, within 5 seconds. Running jobs continue.

    Args:
        queue: The queue to pause. Give either this or ``name``.
        name: The job name to pause, in every queue and under all of the job's aliases.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> operations.pause(queue="mail", actor="ana")
        <PauseResult.PAUSED: 'paused'>
    """
    from django_backwave.store.operate import pause as store

    kind, typed = _target(queue, name)
    using = placement.for_operation(using, "pause()")
    target = _looked_up(kind, typed, using)
    return store.pause(kind, target or typed, actor=actor, using=using)


def resume(
    *, queue: str | None = None, name: str | None = None, actor: str = "", using: str | None = None
) -> ResumeResult:
    """End the pause of a queue or job name.

    Args:
        queue: The paused queue. Give either this or ``name``.
        name: The paused job name, or another name of that job.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> paused = operations.pause(queue="mail")
        >>> operations.resume(queue="mail", actor="ana")
        <ResumeResult.RESUMED: 'resumed'>
    """
    from django_backwave.store.operate import pause as store

    kind, typed = _target(queue, name)
    using = placement.for_operation(using, "resume()")
    paused = store.pauses(using=using)
    exact = typed in (paused.names if queue is None else paused.queues)
    target = typed if exact else _looked_up(kind, typed, using)
    return store.resume(kind, target, names_of=discovery.names_of, actor=actor, using=using)


def set_limit(
    name: str,
    *,
    each: str | None = None,
    at_once: int | None = None,
    starts: int | None = None,
    per: float | timedelta | None = None,
    actor: str = "",
    using: str | None = None,
) -> bool:
    """Give a limit, or one tenant of it, numbers that outlast deploys. Return whether anything changed.

    A number that is left out stays as it is.

    Args:
        name: The limit's name.
        each: One tenant, as the limit's ``each`` spells it, such as "tenant:7". Default: the whole limit.
        at_once: How many jobs may run at a time; 0 stops all starts.
        starts: How many jobs may start in each ``per``.
        per: The period of ``starts``: seconds or a timedelta.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> from django_backwave import Limit
        >>> @job(limit=Limit("crm", at_once=5))
        ... def sync_contact(contact_id): ...
        >>> operations.set_limit("crm", at_once=2, actor="ana")
        True
    """
    from django_backwave.operations import limit_names
    from django_backwave.store.operate import limits as store

    numbers = limits.checked_numbers(at_once, starts, per, f"set_limit({shown(name)})", fewest=0)
    if numbers == Numbers():
        raise InvalidJob("set_limit() needs at_once, or starts and per. reset_limit() removes numbers.")
    using = placement.for_operation(using, "set_limit()")
    key = limit_names.key_of(name, each, using)
    limit_names.log(key, limit_names.doubts(key, using))
    return store.set_numbers(key, numbers, keep=True, actor=actor, using=using)


def reset_limit(name: str, *, each: str | None = None, actor: str = "", using: str | None = None) -> bool:
    """Remove the numbers that ``set_limit`` has given, and return whether there were any.

    Args:
        name: The limit's name.
        each: The tenant whose numbers to remove, such as "tenant:7". Default: the limit's own numbers.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> from django_backwave import Limit
        >>> @job(limit=Limit("crm", at_once=5))
        ... def sync_contact(contact_id): ...
        >>> changed = operations.set_limit("crm", at_once=0)
        >>> operations.reset_limit("crm", actor="ana")  # back to 5 at once
        True
    """
    from django_backwave.operations import limit_names
    from django_backwave.store.operate import limits as store

    using = placement.for_operation(using, "reset_limit()")
    key = limit_names.key_of(name, each, using)
    limit_names.log(key, limit_names.if_unused(key, using))
    return store.set_numbers(key, Numbers(), keep=False, actor=actor, using=using)


def open_limit(name: str, *, each: str | None = None, actor: str = "", using: str | None = None) -> bool:
    """Open a limit that ``SlowDown`` has closed, and return whether it was closed.

    Args:
        name: The limit's name.
        each: The tenant to open it for, such as "tenant:7". Default: all tenants.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.

    Example:
        >>> from django_backwave import Limit, SlowDown
        >>> @job(limit=Limit("crm", at_once=5))
        ... def sync_contact(contact_id):
        ...     raise SlowDown(3600)
        >>> result = sync_contact.enqueue(7)
        >>> runs = run_jobs()
        >>> operations.open_limit("crm", actor="ana")
        True
    """
    from django_backwave.operations import limit_names
    from django_backwave.store.operate import limits as store

    using = placement.for_operation(using, "open_limit()")
    key = limit_names.key_of(name, each, using)
    limit_names.log(key, limit_names.if_unused(key, using))
    return store.reopen(key, actor=actor, using=using)


def cancel_matching(
    *,
    queue: str | None = None,
    name: str | None = None,
    state: JobState | Collection[JobState] | None = None,
    enqueued_before: datetime | None = None,
    tag: Tag | None = None,
    lane: str | None = None,
    actor: str = "",
    using: str | None = None,
    before: UUID | None = None,
    slices: int | None = None,
) -> Matched:
    """Cancel every job that matches all given filters, the newest first; return the counts by result.

    Give at least one filter. After an interruption, call it again: cancelled jobs no longer match.

    Args:
        queue: Only jobs in this queue.
        name: Only jobs with this job name, or with another name of that job.
        state: Only jobs in this JobState, or in one of a list.
        enqueued_before: Only jobs enqueued before this datetime.
        tag: Only jobs with this tag: "vip", or ``("customer", "7")``.
        lane: Only jobs in this lane, "limit/tenant", or in any lane of "limit".
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.
        before: The ``before`` of an earlier answer, to continue from there.
        slices: Stop after this many slices of up to 1,000 jobs. Default: do all.

    Example:
        >>> results = [send_receipt.enqueue(order_id) for order_id in (7, 8)]
        >>> operations.cancel_matching(queue="mail", actor="ana").counts[operations.CancelResult.CANCELLED]
        2
    """
    from django_backwave.store.operate import bulk

    where = conditions.matching(queue, name, state, enqueued_before, tag, lane, or_laneless=True)
    using = placement.for_operation(using, "cancel_matching()")
    only: bulk.Sieve = partial(conditions.of_own_lane, lane, using=using) if lane else list
    step = partial(bulk.cancel_step, where, only=only, actor=actor, using=using)
    for each in conditions.states(state) & TERMINAL:
        _warn_of_state(each, "a job that has ended can't be cancelled; discard_matching() closes dead ones")
    return _explained(_all(step, before, slices), using, queue, name)


def requeue_matching(
    *,
    queue: str | None = None,
    name: str | None = None,
    state: JobState | Collection[JobState] | None = None,
    enqueued_before: datetime | None = None,
    tag: Tag | None = None,
    lane: str | None = None,
    error: str | None = None,
    reset_failures: bool = True,
    actor: str = "",
    using: str | None = None,
    before: UUID | None = None,
    slices: int | None = None,
) -> Matched:
    """Requeue every job that matches all given filters, the last ended first; return the counts by result.

    Give at least one filter. Without ``state``, cancelled and expired jobs match too, with a warning;
    discarded jobs never do. After an interruption, call it again.

    Args:
        queue: Only jobs in this queue.
        name: Only jobs with this job name, or with another name of that job.
        state: Only jobs in this JobState, or in one of a list.
        enqueued_before: Only jobs enqueued before this datetime.
        tag: Only jobs with this tag: "vip", or ``("customer", "7")``.
        lane: Only jobs in this lane, "limit/tenant", or in any lane of "limit".
        error: Only jobs whose last attempt raised this class, such as "Order.DoesNotExist".
        reset_failures: Whether each job gets all of its attempts again, or only those that it had left.
        actor: Who asks. If given, the change is recorded as an Action.
        using: The database alias. Default: the jobs' database.
        before: The ``before`` of an earlier answer, to continue from there.
        slices: Stop after this many slices of up to 1,000 jobs. Default: do all.

    Example:
        >>> dead_letter.refresh()
        >>> dead_letter.errors[-1].exception_class
        <class 'ConnectionError'>
        >>> done = operations.requeue_matching(queue="mail", error="ConnectionError", actor="ana")
        >>> done.counts[operations.RequeueResult.REQUEUED]
        1
    """
    from django_backwave.store.operate import bulk

    where = conditions.matching(queue, name, state, enqueued_before, tag, lane, error)
    using = placement.for_operation(using, "requeue_matching()")
    step = partial(
        bulk.requeue_step,
        where,
        state=_one(state),
        reset_failures=reset_failures,
        warn_of_cancelled=state is None,
        actor=actor,
        using=using,
    )
    for each in conditions.states(state) - REQUEUEABLE:
        _warn_of_state(each, "only dead-lettered, quarantined and cancelled jobs can be requeued")
    return _explained(_all(step, before, slices), using, queue, name)


def discard_matching(
    *,
    queue: str | None = None,
    name: str | None = None,
    state: JobState | Collection[JobState] | None = None,
    enqueued_before: datetime | None = None,
    tag: Tag | None = None,
    lane: str | None = None,
    error: str | None = None,
    note: str = "",
    done: bool | None = None,
    actor: str = "",
    using: str | None = None,
    before: UUID | None = None,
    slices: int | None = None,
) -> Matched:
    """Discard every dead-lettered or quarantined job that matches all given filters; return the counts.

    Give at least one filter. The job that ended last comes first. After an interruption, call it again.

    Args:
        queue: Only jobs in this queue.
        name: Only jobs with this job name, or with another name of that job.
        state: Only jobs in this JobState: DEAD_LETTERED or QUARANTINED.
        enqueued_before: Only jobs enqueued before this datetime.
        tag: Only jobs with this tag: "vip", or ``("customer", "7")``.
        lane: Only jobs in this lane, "limit/tenant", or in any lane of "limit".
        error: Only jobs whose last attempt raised this class, such as "Order.DoesNotExist".
        note: Why the jobs are discarded; it is kept in the Action.
        done: True if the work was done by hand, so that their children run. False cancels the children.
            Default: cancel them, with a warning.
        actor: Who asks, for the Action that records the change.
        using: The database alias. Default: the jobs' database.
        before: The ``before`` of an earlier answer, to continue from there.
        slices: Stop after this many slices of up to 1,000 jobs. Default: do all.

    Example:
        >>> done = operations.discard_matching(name=dead_letter.task.job_name, note="Sent by post")
        >>> done.counts[operations.DiscardResult.DISCARDED]
        1
    """
    from django_backwave.store.operate import bulk

    where = conditions.matching(queue, name, state, enqueued_before, tag, lane, error)
    if others := conditions.states(state) - GIVEN_UP:
        raise ValueError(
            f"state must be DEAD_LETTERED or QUARANTINED, because no other job can be discarded; got "
            f"{min(others).name}. To stop unfinished jobs, use cancel_matching()."
        )
    using = placement.for_operation(using, "discard_matching()")
    note, done = check_note(note), check_done(done)
    step = partial(
        bulk.discard_step, where, state=_one(state), note=note, done=done, actor=actor, using=using
    )
    return _explained(_all(step, before, slices), using, queue, name)


def _where_they_are[Result](
    operation: Callable[..., dict[UUID, Result]], job_ids: Iterable[UUID | str], using: str | None
) -> ById[Result]:
    """Carry out an operation in the given database, or else in each shard that has some of the jobs."""
    from django_backwave.store.operate import cross_shard

    ids = _ids(job_ids)
    if using or not conf.shards():
        using = using or conf.jobs_database()
        will_write(using)
        return ById(operation(ids, using=using))
    found = placement.of_jobs(ids)
    cross_shard.refuse(found)  # the caller can't know which shards an id leads to
    return ById(item for alias, its in found.items() for item in operation(its, using=alias).items())


def _all(step: Callable[..., Slice], before: UUID | None, slices: int | None) -> Matched:
    counts: Counter[Enum] = Counter()
    if slices is not None and slices < 1:  # a ``before`` of None would say that all is done
        return Matched(counts=counts, before=before or UUID(int=2**128 - 1))
    done = 0
    while slices is None or done < slices:
        made = step(before=before)
        counts += Counter(made.results.values())
        before = made.before
        done += 1
        if before is None:
            break
    return Matched(counts=counts, before=before)


def _one(state: object) -> JobState | None:
    """Return the state if only one is given, so that the others need not be searched."""
    return state if isinstance(state, JobState) else None


def _target(queue: str | None, name: str | None) -> tuple[Pause.Kind, str]:
    from django_backwave.models import Pause

    if (queue is None) is (name is None):
        raise ValueError("Give a queue or a name, and not both.")
    if queue is not None:
        return Pause.Kind.QUEUE, check_queue(queue, "the pause")
    return Pause.Kind.NAME, check_name(name, "the pause")


def _looked_up(kind: str, typed: str, using: str, read: Callable[..., Name] = read_name) -> str:
    """Return a queue or job name cleaned, and log a warning if it is unknown."""
    from django_backwave.operations import names

    known = names.known_queues(using) if kind == "queue" else names.known_names(using)
    return names.warn_if_unknown(read(text_in(typed), known), kind)


def _explained(matched: Matched, using: str, queue: str | None, name: str | None) -> Matched:
    """Warn about a misspelt queue or job name if nothing matched."""
    if not matched.counts and matched.before is None:
        for kind, typed in (("queue", queue), ("name", name)):
            if typed is not None:
                _looked_up(kind, typed, using, exact_name)
    return matched


def _warn_of_state(state: JobState, advice: str) -> None:
    """Warn about a state in which the operation takes no job. Suggest no other: that could be dangerous."""
    from django_backwave.operations import names

    names.warn_if_unknown(Name(state.name, False), "state", advice)


def _ids(job_ids: Iterable[UUID | str]) -> list[UUID]:
    if isinstance(job_ids, UUID | str):
        raise TypeError(
            f"job_ids must be a list of ids, got the single {shown(job_ids)}. Put it into a list."
        )
    return [job_id if isinstance(job_id, UUID) else _id(job_id) for job_id in job_ids]


def _id(value: object) -> UUID:
    if isinstance(value, str):
        with suppress(ValueError):
            return UUID(value)
    kind = ValueError if isinstance(value, str) else TypeError
    raise kind(f"A job's id is a UUID, or its text as a result's id is; got {shown(value)}.")


def _is_priority(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and LOWEST <= value <= HIGHEST
