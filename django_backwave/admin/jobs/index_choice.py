"""Chooses the index that the job list pages through, depending on the values of its filters."""

from collections.abc import Mapping
from dataclasses import replace

from django.db.models import Q

from django_backwave.admin.common.filters import (
    PHASES,
    STATES,
    ChildFilter,
    ParentFilter,
    jobs_keyed,
    jobs_tagged,
    name_contains,
    named,
    related,
)
from django_backwave.admin.common.paging import Walk
from django_backwave.admin.jobs.time_filters import SinceFilter, UntilFilter
from django_backwave.admin.jobs.wait_filters import waiting_for
from django_backwave.conf import jobs_database
from django_backwave.core.states import JobState
from django_backwave.monitoring.reads import job_list, ready_phases
from django_backwave.monitoring.reads.job_list import MOST_TRACKS
from django_backwave.store.database import clock
from django_backwave.store.reads import lookups
from django_backwave.store.reads.failures import failed_with

type Values = Mapping[str, str | None]

#: The maximum number of ids read from the index of waiting jobs. That index has no order that a list can use.
MOST_WAITING = 1_000

_STATE_OF_WAITS = {
    "due": JobState.READY,
    "later": JobState.READY,
    "limited": JobState.WAITING,
    "after": JobState.WAITING,
    "held": JobState.WAITING,
}


def of_jobs(values: Values) -> Walk:
    """Choose a sort order that has an index. Conditions without an index are tested in a bounded scan.

    - Finished jobs: the most recently finished first.
    - Running jobs: the earliest lease expiry first.
    - Ready jobs: the earliest due time first, merged from one index range per queue and priority.
    - All jobs, waiting jobs, and jobs with a tag or a key: the newest first.
    """
    chosen, waits = STATES.get(values.get("state") or ""), values.get("waits")
    state = _STATE_OF_WAITS[waits] if waits else chosen
    if chosen not in (None, state):
        return Walk(tracks=())
    unindexed = _searched(values)
    queue = Q(queue=values["queue"]) if values.get("queue") else Q()
    lane = job_list.of_lane(values["lane"] or "") if values.get("lane") else Q()
    in_state = Q() if state is None else Q(state=state.value)
    kind = waiting_for(waits) if waits else in_state
    kind &= _due_in_phase(values)
    everything = kind & queue & lane & unindexed & _times(values)
    if selective := _few(values):
        return Walk(tracks=(selective & everything,))
    if waits == "held":  # these jobs are found through their failed parents, which have an index
        return Walk(tracks=(everything,))
    if state is JobState.WAITING:
        # Never truncate the plain list of waiting jobs (earlier releases show them all), or a search.
        may_cut = bool(waits or lane) and not (unindexed or _times(values))
        return _of_waiting(kind & queue & lane, everything, may_cut=may_cut)
    if state is JobState.READY and (tracks := _ready_tracks(values, kind)) is not None:
        return Walk(key="due_at", descending=False, tracks=tracks, rest=lane & unindexed)
    if state is JobState.RUNNING:
        rest = queue & lane & unindexed & _times(values)
        return Walk(key="lease_expires_at", descending=False, tracks=(kind,), rest=rest)
    if state is not None and state.is_terminal:
        ended = kind & Q(finished_at__isnull=False) & _times(values, "finished_at")
        return Walk(key="finished_at", tracks=(ended,), rest=queue & lane & unindexed)
    return Walk(rest=everything)


def _searched(values: Values) -> Q:
    """Return the conditions of the filters that can never use an index."""
    name, job, error, sequence = (values.get(each) for each in ("name", "job", "error", "sequence"))
    found = name_contains(name) if name else Q()
    found &= named(job) if job else Q()
    if phase := PHASES.get(values.get("state") or ""):
        found &= ready_phases.retry_condition(phase)
    found &= Q(sequence=sequence) if sequence else Q()
    return found & failed_with(error) if error else found


def _due_in_phase(values: Values) -> Q:
    """Return the bound on the due time, if the state is a phase of ready jobs."""
    phase = PHASES.get(values.get("state") or "")
    return ready_phases.due_condition(phase, clock.read(jobs_database())) if phase else Q()


def _times(values: Values, column: str | None = None) -> Q:
    """Return the since and until conditions. Pass ``column`` if the state determines which time applies."""
    found = Q()
    for each in (SinceFilter, UntilFilter):
        if value := values.get(str(each.parameter_name)):
            found &= each.on(column, value) if column else each.either(value)
    return found


def _few(values: Values) -> Q:
    """Return the conditions that find jobs by an index of their own: tag, key, parent and child."""
    condition = Q()
    if tag := values.get("tag"):
        condition &= Q(pk__in=jobs_tagged(tag))
    if key := values.get("key"):
        condition &= Q(pk__in=jobs_keyed(key, values.get("queue")))
    for each in (ParentFilter, ChildFilter):
        if relative := values.get(str(each.parameter_name)):
            condition &= related(relative, each.side)
    return condition


def _ready_tracks(values: Values, kind: Q) -> tuple[Q, ...] | None:
    """Return one index range for each queue and priority with ready jobs, or None if there are too many."""
    pairs = lookups.ready_tracks(queue=values.get("queue"), limit=MOST_TRACKS + 1, using=jobs_database())
    if len(pairs) > MOST_TRACKS:
        return None
    due = kind & _times(values, "due_at")
    return tuple(due & Q(queue=queue, priority=priority) for queue, priority in pairs)


def _of_waiting(indexed: Q, everything: Q, *, may_cut: bool) -> Walk:
    """Read waiting jobs from their own index, because a bounded scan may find only millions of newer jobs."""
    ids = job_list.first_waiting(indexed, most=MOST_WAITING + 1, using=jobs_database())
    walk = Walk(tracks=(Q(pk__in=ids[:MOST_WAITING]) & everything,))
    if len(ids) <= MOST_WAITING:
        return walk
    return replace(walk, cut_at=MOST_WAITING) if may_cut else Walk(rest=everything)
