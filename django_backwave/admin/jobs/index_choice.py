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
    relatives_condition,
)
from django_backwave.admin.common.paging import IndexWalk
from django_backwave.admin.jobs.time_filters import SinceFilter, UntilFilter
from django_backwave.admin.jobs.wait_filters import wait_condition
from django_backwave.conf import jobs_database
from django_backwave.core.states import JobState
from django_backwave.monitoring.reads import job_list, ready_phases
from django_backwave.monitoring.reads.job_list import MAX_QUEUE_PRIORITY_PAIRS
from django_backwave.store.database import clock
from django_backwave.store.reads import lookups
from django_backwave.store.reads.failures import failed_with

type FilterValues = Mapping[str, str | None]

#: The maximum number of ids read from the index of waiting jobs. That index has no order that a list can use.
MAX_WAITING_IDS = 1_000

_STATE_BY_WAIT_KIND = {
    "due": JobState.READY,
    "later": JobState.READY,
    "limited": JobState.WAITING,
    "after": JobState.WAITING,
    "held": JobState.WAITING,
}


def choose_index(values: FilterValues) -> IndexWalk:
    """Choose a sort order that has an index. Conditions without an index are tested in a bounded scan.

    - Finished jobs: the most recently finished first.
    - Running jobs: the earliest lease expiry first.
    - Ready jobs: the earliest due time first, merged from one index range per queue and priority.
    - All jobs, waiting jobs, and jobs with a tag or a key: the newest first.
    """
    chosen, waits = STATES.get(values.get("state") or ""), values.get("waits")
    state = _STATE_BY_WAIT_KIND[waits] if waits else chosen
    if chosen not in (None, state):
        return IndexWalk(tracks=())
    unindexed = _unindexed_conditions(values)
    queue = Q(queue=values["queue"]) if values.get("queue") else Q()
    lane = job_list.lane_condition(values["lane"] or "") if values.get("lane") else Q()
    in_state = Q() if state is None else Q(state=state.value)
    kind = wait_condition(waits) if waits else in_state
    kind &= _phase_due_condition(values)
    everything = kind & queue & lane & unindexed & _time_conditions(values)
    if selective := _indexed_id_conditions(values):
        return IndexWalk(tracks=(selective & everything,))
    if waits == "held":  # these jobs are found through their failed parents, which have an index
        return IndexWalk(tracks=(everything,))
    if state is JobState.WAITING:
        # Never truncate the plain list of waiting jobs (earlier releases show them all), or a search.
        may_cut = bool(waits or lane) and not (unindexed or _time_conditions(values))
        return _choose_index_for_waiting(kind & queue & lane, everything, may_cut=may_cut)
    if state is JobState.READY and (tracks := _ready_index_ranges(values, kind)) is not None:
        return IndexWalk(key="due_at", descending=False, tracks=tracks, unindexed=lane & unindexed)
    if state is JobState.RUNNING:
        rest = queue & lane & unindexed & _time_conditions(values)
        return IndexWalk(key="lease_expires_at", descending=False, tracks=(kind,), unindexed=rest)
    if state is not None and state.is_terminal:
        ended = kind & Q(finished_at__isnull=False) & _time_conditions(values, "finished_at")
        return IndexWalk(key="finished_at", tracks=(ended,), unindexed=queue & lane & unindexed)
    return IndexWalk(unindexed=everything)


def _unindexed_conditions(values: FilterValues) -> Q:
    """Return the conditions of the filters that can never use an index."""
    name, job, error, sequence = (values.get(each) for each in ("name", "job", "error", "sequence"))
    found = name_contains(name) if name else Q()
    found &= name_equals(job) if job else Q()
    if phase := PHASES.get(values.get("state") or ""):
        found &= ready_phases.retry_condition(phase)
    found &= Q(sequence=sequence) if sequence else Q()
    return found & failed_with(error) if error else found


def _phase_due_condition(values: FilterValues) -> Q:
    """Return the bound on the due time, if the state is a phase of ready jobs."""
    phase = PHASES.get(values.get("state") or "")
    return ready_phases.due_condition(phase, clock.read(jobs_database())) if phase else Q()


def _time_conditions(values: FilterValues, column: str | None = None) -> Q:
    """Return the since and until conditions. Pass ``column`` if the state determines which time applies."""
    found = Q()
    for each in (SinceFilter, UntilFilter):
        if value := values.get(str(each.parameter_name)):
            found &= each.column_condition(column, value) if column else each.any_state_condition(value)
    return found


def _indexed_id_conditions(values: FilterValues) -> Q:
    """Return the conditions that find jobs by an index of their own: tag, key, parent and child."""
    condition = Q()
    if tag := values.get("tag"):
        condition &= Q(pk__in=job_ids_with_tag(tag))
    if key := values.get("key"):
        condition &= Q(pk__in=job_ids_with_key(key, values.get("queue")))
    for each in (ParentFilter, ChildFilter):
        if relative := values.get(str(each.parameter_name)):
            condition &= relatives_condition(relative, each.side)
    return condition


def _ready_index_ranges(values: FilterValues, kind: Q) -> tuple[Q, ...] | None:
    """Return one index range for each queue and priority with ready jobs, or None if there are too many."""
    pairs = lookups.ready_queue_priorities(
        queue=values.get("queue"), limit=MAX_QUEUE_PRIORITY_PAIRS + 1, using=jobs_database()
    )
    if len(pairs) > MAX_QUEUE_PRIORITY_PAIRS:
        return None
    due = kind & _time_conditions(values, "due_at")
    return tuple(due & Q(queue=queue, priority=priority) for queue, priority in pairs)


def _choose_index_for_waiting(indexed: Q, everything: Q, *, may_cut: bool) -> IndexWalk:
    """Read waiting jobs from their own index, because a bounded scan may find only millions of newer jobs."""
    ids = job_list.first_waiting_ids(indexed, most=MAX_WAITING_IDS + 1, using=jobs_database())
    walk = IndexWalk(tracks=(Q(pk__in=ids[:MAX_WAITING_IDS]) & everything,))
    if len(ids) <= MAX_WAITING_IDS:
        return walk
    return replace(walk, cut_at=MAX_WAITING_IDS) if may_cut else IndexWalk(unindexed=everything)
