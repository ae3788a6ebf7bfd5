"""Chooses the index that the job list pages through, depending on the values of its filters."""

from collections.abc import Mapping
from dataclasses import replace

from django.db.models import Q

from django_backwave.admin.common.filters import (
    PHASES,
    STATES,
    ChildFilter,
    ParentFilter,
    job_ids_with_key,
    job_ids_with_tag,
    name_contains,
    name_equals,
    parents_or_children_condition,
)
from django_backwave.admin.common.paging import PaginationPlan
from django_backwave.admin.jobs.changelist.time_filters import SinceFilter, UntilFilter
from django_backwave.admin.jobs.changelist.wait_filters import wait_reason_condition
from django_backwave.conf import jobs_database
from django_backwave.core.states import JobState
from django_backwave.monitoring.reads import job_list, ready_phases
from django_backwave.monitoring.reads.job_list import MAX_QUEUE_PRIORITY_PAIRS
from django_backwave.store.database import clock
from django_backwave.store.reads import lookups
from django_backwave.store.reads.failures import failed_with

type FilterValues = Mapping[str, str | None]

#: The maximum number of ids to read from the index of waiting jobs. That index is not in the list's sort
#: order, so the ids can't be read page by page, and are all read at once.
MAX_WAITING_IDS = 1_000

_STATE_BY_WAIT_KIND = {
    "due": JobState.READY,
    "later": JobState.READY,
    "limited": JobState.WAITING,
    "after": JobState.WAITING,
    "held": JobState.WAITING,
}


def choose_pagination_plan(values: FilterValues) -> PaginationPlan:
    """Return a plan for paging through the filtered jobs in an order that an index provides.

    Filters that have no index are tested on a limited number of rows per page. The orders are:

    - Finished jobs: the most recently finished first.
    - Running jobs: the earliest lease expiry first.
    - Ready jobs: the earliest due time first, merged from one index range per queue and priority.
    - All jobs, waiting jobs, and jobs with a tag or a key: the newest first.
    """
    chosen, waits = STATES.get(values.get("state") or ""), values.get("waits")
    state = _STATE_BY_WAIT_KIND[waits] if waits else chosen
    if chosen not in (None, state):
        return PaginationPlan(index_ranges=())
    unindexed = _unindexed_conditions(values)
    queue = Q(queue=values["queue"]) if values.get("queue") else Q()
    lane = job_list.lane_condition(values["lane"] or "") if values.get("lane") else Q()
    in_state = Q() if state is None else Q(state=state.value)
    state_condition = wait_reason_condition(waits) if waits else in_state
    state_condition &= _due_time_condition_for_phase(values)
    all_conditions = state_condition & queue & lane & unindexed & _since_until_conditions(values)
    if selective := _tag_key_and_relative_conditions(values):
        return PaginationPlan(index_ranges=(selective & all_conditions,))
    # These jobs wait for a failed parent. The condition finds them through an index on the parents, so there
    # is no need to limit the number of rows examined.
    if waits == "held":
        return PaginationPlan(index_ranges=(all_conditions,))
    if state is JobState.WAITING:
        # Only a list filtered by wait reason or lane may be cut off at MAX_WAITING_IDS. A search must be able
        # to find any job, and the unfiltered list must show every waiting job.
        may_truncate = bool(waits or lane) and not (unindexed or _since_until_conditions(values))
        return _pagination_plan_for_waiting_jobs(
            state_condition & queue & lane, all_conditions, may_truncate=may_truncate
        )
    if (
        state is JobState.READY
        and (index_ranges := _ready_conditions_per_queue_and_priority(values, state_condition)) is not None
    ):
        return PaginationPlan(
            key="due_at", descending=False, index_ranges=index_ranges, unindexed=lane & unindexed
        )
    if state is JobState.RUNNING:
        rest = queue & lane & unindexed & _since_until_conditions(values)
        return PaginationPlan(
            key="lease_expires_at", descending=False, index_ranges=(state_condition,), unindexed=rest
        )
    if state is not None and state.is_terminal:
        ended = (
            state_condition & Q(finished_at__isnull=False) & _since_until_conditions(values, "finished_at")
        )
        return PaginationPlan(key="finished_at", index_ranges=(ended,), unindexed=queue & lane & unindexed)
    return PaginationPlan(unindexed=all_conditions)


def _unindexed_conditions(values: FilterValues) -> Q:
    """Return the conditions of the filters that can never use an index."""
    name, job, error, sequence = (values.get(each) for each in ("name", "job", "error", "sequence"))
    found = name_contains(name) if name else Q()
    found &= name_equals(job) if job else Q()
    if phase := PHASES.get(values.get("state") or ""):
        found &= ready_phases.retry_condition(phase)
    found &= Q(sequence=sequence) if sequence else Q()
    return found & failed_with(error) if error else found


def _due_time_condition_for_phase(values: FilterValues) -> Q:
    """Return the condition on ``due_at`` if the state filter is "due", "retrying" or "scheduled"."""
    phase = PHASES.get(values.get("state") or "")
    return ready_phases.due_condition(phase, clock.read(jobs_database())) if phase else Q()


def _since_until_conditions(values: FilterValues, column: str | None = None) -> Q:
    """Return the conditions of the "since" and "until" filters.

    They apply to ``column`` if it is given. Otherwise they apply to the finish time of finished jobs, and to
    the due time of the others.
    """
    found = Q()
    for each in (SinceFilter, UntilFilter):
        if value := values.get(str(each.parameter_name)):
            found &= each.column_condition(column, value) if column else each.finished_or_due_condition(value)
    return found


def _tag_key_and_relative_conditions(values: FilterValues) -> Q:
    """Return the conditions of the tag, key, parent and child filters, which look up job ids in an index."""
    condition = Q()
    if tag := values.get("tag"):
        condition &= Q(pk__in=job_ids_with_tag(tag))
    if key := values.get("key"):
        condition &= Q(pk__in=job_ids_with_key(key, values.get("queue")))
    for each in (ParentFilter, ChildFilter):
        if relative := values.get(str(each.parameter_name)):
            condition &= parents_or_children_condition(relative, each.side)
    return condition


def _ready_conditions_per_queue_and_priority(
    values: FilterValues, state_condition: Q
) -> tuple[Q, ...] | None:
    """Return a condition for each (queue, priority) pair with ready jobs, or None if there are too many.

    The index of ready jobs is sorted by due time only within such a pair.
    """
    pairs = lookups.ready_queue_priorities(
        queue=values.get("queue"), limit=MAX_QUEUE_PRIORITY_PAIRS + 1, using=jobs_database()
    )
    if len(pairs) > MAX_QUEUE_PRIORITY_PAIRS:
        return None
    due = state_condition & _since_until_conditions(values, "due_at")
    return tuple(due & Q(queue=queue, priority=priority) for queue, priority in pairs)


def _pagination_plan_for_waiting_jobs(indexed: Q, all_conditions: Q, *, may_truncate: bool) -> PaginationPlan:
    """Return a plan that lists waiting jobs by first reading their ids from the index of waiting jobs.

    Scanning all jobs from the newest could find nothing, if millions of newer jobs precede the waiting ones.
    If there are more than ``MAX_WAITING_IDS``, either truncate the list or fall back to that scan.
    """
    ids = job_list.first_waiting_ids(indexed, most=MAX_WAITING_IDS + 1, using=jobs_database())
    plan = PaginationPlan(index_ranges=(Q(pk__in=ids[:MAX_WAITING_IDS]) & all_conditions,))
    if len(ids) <= MAX_WAITING_IDS:
        return plan
    return (
        replace(plan, truncated_at=MAX_WAITING_IDS)
        if may_truncate
        else PaginationPlan(unindexed=all_conditions)
    )
