"""Reads which parents hold up a waiting job."""

from collections.abc import Collection
from datetime import datetime
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import OuterRef, Q, QuerySet, Subquery

from django_backwave import conf
from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.core.latches import (
    BLOCKING,
    IfFailed,
    ParentsOrChildren,
    if_failed_values_affected_by,
)
from django_backwave.core.states import (
    CANCELLED,
    REQUEUEABLE,
    UNFINISHED,
    WAITING,
    JobState,
)
from django_backwave.core.steps import mask_step_suffix
from django_backwave.features.steps.reads import awaited_parts
from django_backwave.models import Job, Latch
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.reads import discarded
from django_backwave.monitoring.reads.waits import backdated, sequences
from django_backwave.reasons import Reason
from django_backwave.store.latches import queries
from django_backwave.store.operate import outdated_generations
from django_backwave.store.reads import chains, relatives
from django_backwave.why_messages import build_parent_reason, build_reason

#: The maximum number of ancestor levels that are searched for the job that holds up a chain.
MAX_ANCESTOR_LEVELS = 1000


def jobs_behind_failed_parents(*, using: str) -> QuerySet[Job]:
    """Return the jobs that wait for a failed parent, and so need an operator."""
    jobs = Job.objects.using(using)
    failed = jobs.filter(latching=BLOCKING, state__in=REQUEUEABLE).values("pk")
    children = Q(pk__in=queries.shut_latches(using).filter(parent_id__in=failed).values("child_id"))
    return jobs.filter(
        queries.WAITS_FOR_OTHER_JOBS,
        children | Q(pk__in=sequences.entries_behind_dead_letters(using=using).values("job_id")),
    )


class BlockingParent(NamedTuple):
    """A parent that a job waits for, and whether the job waits for other parents too."""

    parent_id: UUID
    has_others: bool


def blocking_parents(child_ids: Collection[UUID], *, using: str) -> dict[UUID, BlockingParent]:
    """Return one pending parent per job, preferring a failed one. Runs a single statement."""
    shut = queries.shut_latches(using).filter(child_id=OuterRef("pk")).values("parent_id")
    failed = shut.alias(state=queries.related_job_column("parent_id")).filter(state__in=REQUEUEABLE)
    columns = (Subquery(each) for each in (failed[:1], shut[:1], shut[1:2]))
    return {
        child: BlockingParent(dead or first, second is not None)
        for child, dead, first, second in queries.jobs_by_id(child_ids, using).values_list("pk", *columns)
        if first is not None
    }


def why_waiting(job: Job, at: datetime, *, using: str) -> list[Reason]:
    """Return the reasons that name the parents a job waits for, the most severe first."""
    if job.sequence:
        return sequences.why_waiting(job, at, using=using)
    parts = awaited_parts(job, using=using)
    found = _shut_latch_reasons(job, parts.step.latch_ids if parts else range(0), at, using)
    if parts is None or not found:
        return found
    step = mask_step_suffix(parts.step.name)
    progress = build_reason("parts", step=step, ended=parts.ended, count=parts.total)
    return sorted([progress, *found], key=lambda reason: not reason.act)


def _shut_latch_reasons(job: Job, part_latch_ids: range, at: datetime, using: str) -> list[Reason]:
    columns = [queries.related_job_column("parent_id", name) for name in ("name", "finished_at")]
    shut = relatives.latches_to_relatives(
        job.pk, ParentsOrChildren.PARENTS, with_order=True, using=using
    ).filter(ended_as=None)
    groups: dict[str, list[dict[str, Any]]] = {"after-lost": [], "after-dead": [], "after": []}
    unnotified_ages, waiting_parents = [], set[UUID]()
    rows = sorted(shut.values_list("parent_id", "pk", "if_failed", "fresh", "state", *columns))
    only_parts = all(pk in part_latch_ids for _, pk, *_ in rows)
    for parent, _, if_failed, fresh, state, name, end in rows:
        if if_failed in if_failed_values_affected_by(state) or (state is None and fresh):
            # A child that was enqueued or requeued after its parent's end has waited only since then.
            since = backdated.waiting_since(job.due_at, job.enqueued_at, at)
            unnotified_ages.append(seconds_between(max(end or since, since, key=to_utc), at))
        elif state not in STATE_LABELS:
            groups["after-lost"].append({"job": str(parent)})
        else:
            values = {"job": str(parent), "name": name, "state": JobState(state).label}
            groups["after" if state in UNFINISHED else "after-dead"].append(values)
            if state == WAITING:
                waiting_parents.add(parent)
    found = [
        _parent_wait_reason(code, len(parents), parents[0], using, is_part=only_parts)
        for code, parents in groups.items()
        if parents
    ]
    if not (groups["after-lost"] or groups["after-dead"]):
        found[:0] = _failed_ancestor_reasons(waiting_parents, using)
    most = conf.threshold("max_standstill", None)
    if unnotified_ages and (not found or max(unnotified_ages) > most):
        seconds = max(0.0, *unnotified_ages)
        found.append(build_reason("after-untold/late" if seconds > most else "after-untold", seconds=seconds))
    return found


def _parent_wait_reason(
    code: str, count: int, parent: dict[str, Any], using: str, *, is_part: bool = False
) -> Reason:
    """Return the ``Reason`` for a job that waits for ``parent``.

    For a discarded or superseded parent, it uses a message that doesn't advise requeueing the parent.
    """
    if parent.get("state") == JobState.CANCELLED.label and discarded.discarded_ids(
        [UUID(parent["job"])], using=using
    ):
        code = f"{code}/discarded"
    elif parent.get("state") in (JobState.DEAD_LETTERED.label, JobState.QUARANTINED.label):
        newest = outdated_generations.find_outdated([UUID(parent["job"])], using=using)
        code = "after-dead/superseded" if outdated_generations.find_superseded(newest, using=using) else code
        if sequences.is_key_held_by_successor(UUID(parent["job"]), using=using):
            code = "after-dead/key"
    return build_parent_reason(code, is_part=is_part, count=count, **parent)


def _failed_ancestor_reasons(job_ids: set[UUID], using: str) -> list[Reason]:
    """Return a reason that names the nearest failed or deleted ancestor of these waiting jobs, if any."""
    seen, latches_by_child = set(job_ids), dict[UUID, list[Any]]()
    for level in range(MAX_ANCESTOR_LEVELS):
        unread = {job_id for job_id in job_ids if job_id not in latches_by_child}
        if unread and level >= chains.LEVELS_BEFORE_LOOKING_AHEAD:
            unread |= _ancestors_to_read_ahead(unread, latches_by_child, using)
        latches_by_child |= _read_shut_latches(unread, using)
        latches = [latch for job_id in job_ids for latch in latches_by_child[job_id]]
        lost = {(parent, child) for parent, child, _, fresh, state in latches if state is None and not fresh}
        if lost:
            parent, child = min(lost)
            count = len({parent for parent, _ in lost})
            return [build_reason("after-lost/far", count=count, job=str(parent), child=str(child))]
        dead = {
            parent: state
            for parent, _, if_failed, _, state in latches
            if state in REQUEUEABLE and if_failed not in if_failed_values_affected_by(state)
        }
        if dead:
            parent = min(dead)
            name = queries.jobs_by_id([parent], using).values_list("name", flat=True).first()
            values = {"job": str(parent), "name": name, "state": JobState(dead[parent]).label}
            return [_parent_wait_reason("after-dead/far", len(dead), values, using)]
        job_ids = {parent for parent, *_, state in latches if state == WAITING} - seen
        seen |= job_ids
        if not job_ids:
            break
    return []


def _ancestors_to_read_ahead(
    job_ids: set[UUID], latches_by_child: dict[UUID, list[Any]], using: str
) -> set[UUID]:
    """Return the unread jobs in chains above these jobs, and beside the chains that were read before."""
    chain = chains.follow_chains(queries.shut_latches(using), job_ids, ParentsOrChildren.PARENTS)
    beside = (each for latches in latches_by_child.values() for each in latches)
    return {parent for parent, *_ in (*chain, *beside) if parent not in latches_by_child}


def _read_shut_latches(child_ids: Collection[UUID], using: str) -> dict[UUID, list[Any]]:
    """Return each job's shut latches, as (parent, child, if_failed, fresh, the parent's state)."""
    found: dict[UUID, list[Any]] = {child: [] for child in child_ids}
    for batch in batched(child_ids, queries.BATCH_SIZE):
        shut = queries.shut_latches(using).filter(child_id__in=batch)
        state = queries.related_job_column("parent_id")
        for parent, child, *rest in shut.values_list("parent_id", "child_id", "if_failed", "fresh", state):
            found[child].append((parent, child, *rest))
    return found


def why_cancelled(job: Job, *, using: str) -> Reason | None:
    """Return the reason that names the parent whose end cancelled a job, if there is one."""
    failed = Latch.objects.using(using).filter(child_id=job.pk, ended_as__in=REQUEUEABLE)
    cancelling = failed.exclude(if_failed=IfFailed.RUN_ANYWAY)
    for pk, parent, state in cancelling.values_list("pk", "parent_id", "ended_as")[:1]:
        parts = awaited_parts(job, using=using)
        is_part = parts is not None and pk in parts.step.latch_ids
        if not queries.jobs_by_id([parent], using).exists():
            return build_parent_reason("after-cancelled/gone", is_part=is_part, job=str(parent), state=None)
        wording = (
            "after-cancelled/discarded"
            if discarded.discarded_ids([parent], using=using)
            else "after-cancelled"
        )
        return build_parent_reason(
            wording, is_part=is_part, job=str(parent), state=JobState(state or CANCELLED).label
        )
    return None
