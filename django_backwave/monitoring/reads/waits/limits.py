"""Reads which jobs run and which wait under each limit, for the admin, the commands and ``why()``."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import batched
from typing import Any

from django.db.models import Count, Q, QuerySet

from django_backwave.core.limiting.limits import Gate, LaneHead, lane_of, limit_of, tenant_of
from django_backwave.core.states import RUNNING
from django_backwave.models import Job, Limit, Place
from django_backwave.models.readable import is_unreadable_error
from django_backwave.reasons import Reason
from django_backwave.store.common.pending_jobs import jobs_in_lane, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.engines import get_engine
from django_backwave.store.limits.lanes import queues_with_waiting_jobs
from django_backwave.store.portable.lanes import read_gates
from django_backwave.why_messages import build_reason

#: The maximum number of jobs that are counted ahead of a job in its lane.
MAX_COUNTED_AHEAD = 1000

#: The current state of each limit that a job must pass, by the limit's name. The value is None if no worker
#: has declared the limit.
type LimitStates = dict[str, Gate | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneStatus:
    """The number of jobs that wait in one lane of a queue, and the settings and usage of their limit.

    If the jobs have several limits, ``limit`` is the one that blocks them, or else the first.
    """

    lane: str
    queue: str
    waiting: int
    limit: str | None = None
    running: int | None = None
    at_once: int | None = None
    starts: int | None = None
    per: float | None = None
    closed_until: datetime | None = None


def limit_rows(*, using: str) -> QuerySet[Limit]:
    """Return the ``Limit`` rows that define limits, without the rows that track single tenants."""
    return Limit.objects.using(using).readable().exclude(pk__contains="/").order_by("pk")


def waiting_lanes(*, using: str) -> list[tuple[str, str, int]]:
    """Return (lane, queue, number of waiting jobs) for each lane, those with the most jobs first."""
    jobs = waiting_jobs(using).filter(lane__gt="").only("queue", "lane").readable()
    rows = jobs.order_by().values_list("queue", "lane").annotate(count=Count("*"))
    return sorted(((lane, queue, count) for queue, lane, count in rows), key=lambda row: (-row[2], row))


def limit_state_by_lane(lanes: Collection[str], at: datetime, *, using: str) -> dict[str, Gate]:
    """Return the current state of each lane's limit, by lane. Lanes of undeclared limits are left out."""
    found: dict[str, Gate] = {}
    for batch in batched(lanes, 500):
        found |= read_gates({*batch, *map(limit_of, batch)}, using, at).gates(batch)
    return found


def limits_by_job_name(*, using: str) -> dict[str, list[str]]:
    """Return the limits of each job name, as declared by the most recently started workers."""
    found = defaultdict[str, list[str]](list)
    for row in Limit.objects.using(using).filter(jobs__isnull=False).only("jobs").readable().order_by("pk"):
        for name in row.job_names:
            found[name].append(row.key)
    return dict(found)


def limit_states_for_jobs(
    jobs: Collection[tuple[str, str]], at: datetime, *, using: str
) -> dict[tuple[str, str], LimitStates]:
    """Return the current state of the limits that jobs must pass, for each (lane, job name) pair.

    If no worker has declared limits for a job name, only the limit that the lane belongs to is returned.
    """
    declared, lanes_by_job = limits_by_job_name(using=using), {}
    for lane, name in jobs:
        names = sorted(declared.get(name, [limit_of(lane)]), key=lambda each: each != limit_of(lane))
        lanes_by_job[lane, name] = [lane_of(each, tenant_of(lane)) for each in names]
    found = limit_state_by_lane(
        {each for job_lanes in lanes_by_job.values() for each in job_lanes}, at, using=using
    )
    return {
        job: {limit_of(each): found.get(each) for each in job_lanes}
        for job, job_lanes in lanes_by_job.items()
    }


def limit_states_for_lanes(
    lanes: Sequence[tuple[str, str, int]], at: datetime, *, using: str
) -> list[LimitStates]:
    """Return the state of the limits that each lane's first job must pass, for ``waiting_lanes`` results."""
    by_queue = defaultdict[str, list[str]](list)
    for lane, queue, _ in lanes:
        by_queue[queue].append(lane)
    names = {
        (head.lane, queue): head.name
        for queue, queue_lanes in by_queue.items()
        for head in read_first_job_per_lane(queue, queue_lanes, at, using=using)
    }
    jobs = [(lane, names.get((lane, queue), "")) for lane, queue, _ in lanes]
    found = limit_states_for_jobs(jobs, at, using=using) if jobs else {}
    return [found[job] for job in jobs]


def waiting_lanes_by_limit(at: datetime, *, using: str) -> dict[str, list[tuple[str, str, int]]]:
    """Return the result of ``waiting_lanes``, grouped by each limit that the jobs must pass.

    To save queries, the jobs in all of a limit's lanes in one queue are assumed to pass the same limits as
    the first job of the longest of those lanes.
    """
    lanes, found = waiting_lanes(using=using), defaultdict[str, list[tuple[str, str, int]]](list)
    longest = {(limit_of(lane), queue): (lane, queue, count) for lane, queue, count in reversed(lanes)}
    passed = dict(zip(longest, limit_states_for_lanes(list(longest.values()), at, using=using), strict=True))
    for lane, queue, count in lanes:
        for limit in passed[limit_of(lane), queue]:
            found[limit].append((lane, queue, count))
    return dict(found)


def read_first_job_per_lane(queue: str, lanes: Sequence[str], at: datetime, *, using: str) -> list[LaneHead]:
    """Return the next job of each lane that has one."""
    try:
        return get_engine(using).read_lane_heads(queue, lanes, {}, using=using, now=at) if lanes else []
    except Exception as error:  # this is raw SQL, so unreadable rows aren't skipped automatically
        if not is_unreadable_error(error):
            raise
        return []


def pick_blocking_limit(gates: Iterable[Gate | None]) -> Gate | None:
    """Return the first gate that would not let a job start now, or else simply the first gate."""
    return min(filter(None, gates), key=lambda gate: gate.allowed_starts(1), default=None)


def lane_statuses(lanes: list[tuple[str, str, int]], at: datetime, *, using: str) -> list[LaneStatus]:
    """Return a ``LaneStatus`` for each of these results of ``waiting_lanes``."""
    result = []
    for (lane, queue, count), lane_gates in zip(
        lanes, limit_states_for_lanes(lanes, at, using=using), strict=True
    ):
        values: dict[str, Any] = {}
        if gate := pick_blocking_limit(lane_gates.values()):
            values = gate.numbers._asdict() | {"limit": limit_of(gate.row.key)}
            values["running"] = None if gate.numbers.at_once is None else gate.held
            values["closed_until"] = gate.row.closed_until if gate.closed_for > 0 else None
        result.append(LaneStatus(lane=lane, queue=queue, waiting=count, **values))
    return result


def places_of_running_jobs(*, using: str) -> QuerySet[Place]:
    """Return the ``Place`` rows by which running jobs count against their limits, the oldest first."""
    places = Place.objects.using(using).alias(state=Place.holder_state())
    return places.filter(state=RUNNING).order_by("fence")


def explain_closed_limit(limit: str, gate: Gate | None) -> Iterator[Reason]:
    """Yield a reason if a limit is undeclared, stopped, closed, or has used up its rate."""
    if gate is None:
        yield build_reason("limit-unknown", limit=limit)
    elif gate.numbers.at_once == 0:
        yield build_reason("limit-stopped", limit=gate.name)
    elif gate.opens_in:
        slowed, until = gate.closed_for > 0, clock.add_seconds(gate.at, gate.opens_in)
        wording = "limit-closed" if slowed else "limit-closed/pace"
        yield build_reason(wording, until=until, limit=gate.row.key, slowed=slowed, seconds=gate.opens_in)


def explain_wait_under_limits(job: Job, at: datetime, *, using: str) -> Iterator[Reason]:
    """Yield the reasons that name the limits blocking a job, and the number of jobs ahead in its lane."""
    lane = job.lane or ""
    for limit, gate in limit_states_for_jobs([(lane, job.name)], at, using=using)[lane, job.name].items():
        yield from explain_closed_limit(limit, gate)
        if gate and gate.numbers.at_once and gate.held >= gate.numbers.at_once:
            for place in places_of_running_jobs(using=using).filter(gate=gate.row.key)[:1]:
                seconds = max(0.0, at.timestamp() - place.fence / 1e6)
                yield build_reason(
                    "limit-full", limit=gate.row.key, count=gate.held, job=str(place.job_id), seconds=seconds
                )
    first = list(jobs_in_lane(job.queue, lane, using).values_list("pk", flat=True)[:MAX_COUNTED_AHEAD])
    count = first.index(job.pk) if job.pk in first else len(first)
    wording = {0: "limit-turn/first", MAX_COUNTED_AHEAD: "limit-turn/many"}.get(count, "limit-turn")
    yield build_reason(wording, lane=lane.removesuffix("/"), count=count, at_least=count == MAX_COUNTED_AHEAD)


def is_known_tenant(limit: str, tenant: str, *, using: str) -> bool:
    """Whether a tenant has recently passed a limit, or has jobs waiting in a lane of any limit."""
    key = lane_of(limit, tenant)
    # Only a row that a worker has written counts: an operator may have set numbers for a misspelt tenant.
    used = Limit.objects.using(using).filter(Q(takes__gt=0) | Q(closed_until__isnull=False), pk=key)
    if Place.objects.using(using).filter(gate=key).exists() or used.exists():
        return True
    lanes = [lane_of(name, tenant) for name in limit_rows(using=using).values_list("pk", flat=True)]
    jobs = waiting_jobs(using).filter(lane__in=lanes)
    return any(jobs.filter(queue=queue).exists() for queue in queues_with_waiting_jobs(using))
