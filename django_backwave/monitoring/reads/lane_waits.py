"""Reads how long and why the first job of each lane has waited. The cost doesn't grow with the jobs."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from functools import cache, partial
from itertools import islice
from uuid import UUID

from django.db.models import Count

from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.base.why_messages import build_reason
from django_backwave.core.limits import Gate, LaneHead, lane_of, limit_of
from django_backwave.models import Lease, Limit
from django_backwave.monitoring.reads import limits
from django_backwave.monitoring.reads.stalls import StallDetector
from django_backwave.reasons import Reason
from django_backwave.store.common.pending_jobs import jobs_in_lane
from django_backwave.store.engines import get_engine
from django_backwave.store.limits.lanes import PAGE_SIZE, queues_with_waiting_jobs
from django_backwave.store.operate.pause import Pauses
from django_backwave.store.reads import lookups

#: The maximum number of statements that list the lanes of one limit, and of one queue.
MAX_PAGES_PER_LIMIT = 10
MAX_PAGES_PER_QUEUE = 50

#: The number of a lane's jobs that are searched for one whose name isn't paused.
MAX_JOBS_PAST_PAUSED = 200

#: If there are too many lanes to list, the lanes of this many longest-running jobs are added to the sample.
LONGEST_RUNNING_SAMPLE = 20

#: Seconds for which an exhausted rate or a recently taken place still explains a wait.
RECENT_USE_SECONDS = 60.0

#: A gate that opens within this many seconds, or opened this recently, says little about a long wait.
GATE_MARGIN_SECONDS = 2.0


class WaitCause(StrEnum):
    """What a lane's first job waits for. Adding workers helps only with ``WORKERS``."""

    STOPPED = "stopped"
    CLOSED = "closed"
    PACE = "pace"
    FULL = "full"
    WORKERS = "workers"


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneWait:
    """The longest wait, in seconds, for one queue, limit and cause. ``gate`` may name a tenant.

    Full gates whose jobs are stalled get a separate wait. Otherwise a busy tenant would hide a hung one.
    """

    queue: str
    limit: str
    cause: WaitCause
    age: float
    gate: str
    job_id: UUID
    closed_until: datetime | None = None
    stands_still: bool = False

    def full_limit_reason(self) -> Reason:
        """Return the reason that describes this wait behind a full limit."""
        return build_reason("limit-full/behind", queue=self.queue, limit=self.gate, seconds=self.age)


def find_longest_waits(at: datetime, paused: Pauses, *, using: str) -> list[LaneWait]:
    """Return the longest waits first. Paused jobs don't count."""
    stopped = cache(partial(_stopped_lanes, using))
    heads = [
        (queue, head)
        for queue in queues_with_waiting_jobs(using)
        if queue not in paused.queues
        for head in limits.read_lane_heads(queue, _sample_lanes(queue, stopped, using), at, using=using)
    ]
    if held := [(queue, head) for queue, head in heads if head.name in paused.names]:
        by_job = limits.limits_of_jobs(using=using)
        shared = {limit for name, used in by_job.items() if name not in paused.names for limit in used}
        heads = [(queue, head) for queue, head in heads if head.name not in paused.names]
        for queue, head in held:
            if limit_of(head.lane) in shared:
                heads += ((queue, each) for each in _first_unpaused_job(queue, head, paused, at, using))
    return _longest_waits_of_heads(heads, at, using)


def _first_unpaused_job(
    queue: str, head: LaneHead, paused: Pauses, at: datetime, using: str
) -> list[LaneHead]:
    """Return the lane's first job whose name isn't paused, if it is due and near the front of the lane."""
    jobs = jobs_in_lane(queue, head.lane, using)
    first = jobs.values_list("pk", "name", "due_at")
    found = (each for each in first[:MAX_JOBS_PAST_PAUSED] if each[1] not in paused.names)
    return [
        LaneHead(head.lane, pk, name, to_utc(due_at))
        for pk, name, due_at in islice(found, 1)
        if to_utc(due_at) <= at
    ]


def wait_of_lane(queue: str, lane: str, at: datetime, *, using: str) -> list[LaneWait]:
    """Return the wait of one lane's first job, if it has one."""
    return _longest_waits_of_heads(
        [(queue, head) for head in limits.read_lane_heads(queue, [lane], at, using=using)], at, using
    )


def _longest_waits_of_heads(heads: list[tuple[str, LaneHead]], at: datetime, using: str) -> list[LaneWait]:
    if not heads:
        return []
    gates = limits.gates_of_jobs([(head.lane, head.name) for _, head in heads], at, using=using)
    rooms = _free_places_by_limit(gate for by_limit in gates.values() for gate in by_limit.values() if gate)
    free_slots = _free_slots({queue for queue, _ in heads}, at, using)
    longest, movement = dict[tuple[str, str, WaitCause, bool], LaneWait](), StallDetector(at, using)
    for queue, head in sorted(heads, key=lambda each: each[1].due_at):
        job_gates = [gate for gate in gates[head.lane, head.name].values() if gate]
        cause, gate = next(
            _possible_causes(job_gates, rooms, free_slots.get(queue)), (WaitCause.WORKERS, None)
        )
        name = gate.name if gate else head.lane.removesuffix("/")
        age = seconds_between(head.due_at, at)
        wait = LaneWait(
            queue=queue,
            limit=limit_of(name),
            cause=cause,
            age=age,
            gate=name,
            job_id=head.job_id,
            closed_until=gate.row.closed_until if gate and gate.closed_for > 0 else None,
            stands_still=gate is not None
            and cause is WaitCause.FULL
            and not movement.is_gate_moving(gate, queue, age),
        )
        longest.setdefault((queue, wait.limit, cause, wait.stands_still), wait)
    return list(longest.values())


def add_lane_ages(ages: dict[str, float], found: Iterable[LaneWait]) -> dict[str, float]:
    """Return each queue's oldest due age, including the lane waits that only lack a worker."""
    ages = dict(ages)
    for wait in found:
        if wait.cause is WaitCause.WORKERS:
            ages[wait.queue] = max(wait.age, ages.get(wait.queue, 0.0))
    return ages


def _sample_lanes(queue: str, stopped: Callable[[], list[str]], using: str) -> list[str]:
    """Return a queue's lanes.

    If there are too many, return the last ones, the stopped ones, and those of long-running jobs.
    """
    found: list[str] = []
    below, pages, is_all = None, Counter[str](), True
    for _ in range(MAX_PAGES_PER_QUEUE):
        lanes, more = get_engine(using).list_lanes(queue, below, PAGE_SIZE, using=using)
        found += lanes
        if not more:
            break
        below, limit = lanes[-1], limit_of(lanes[-1])
        pages[limit] += 1
        if pages[limit] >= MAX_PAGES_PER_LIMIT or sum(limit_of(each) == limit for each in found) >= PAGE_SIZE:
            below, is_all = lane_of(limit), False
            found.append(below)
    if not is_all:
        running = Lease.objects.using(using).filter(queue=queue, lane__gt="", started_at__isnull=False)
        found += running.order_by("started_at").values_list("lane", flat=True)[:LONGEST_RUNNING_SAMPLE]
        found += stopped()
    return list(dict.fromkeys(found))


def _stopped_lanes(using: str) -> list[str]:
    rows = Limit.objects.using(using).filter(set_at_once=0, pk__contains="/")
    return list(rows.values_list("pk", flat=True)[:PAGE_SIZE])


def _free_places_by_limit(gates: Iterable[Gate]) -> Counter[str]:
    """Return the free places per limit, summed over the tenants that have jobs."""
    rooms = Counter[str]()
    for gate in {gate.row.key: gate for gate in gates}.values():
        rooms[limit_of(gate.row.key)] += max(0, (gate.numbers.at_once or 0) - gate.held)
    return rooms


def _free_slots(queues: set[str], at: datetime, using: str) -> dict[str, int]:
    """Return the free slots of each queue that has live workers."""
    workers = lookups.live_workers(using=using, now=at)
    held = dict(Lease.objects.using(using).order_by().values_list("worker").annotate(Count("pk")))
    return {
        queue: sum(each.free_slots(held.get(each.name, 0)) for each in serving)
        for queue in queues
        if (serving := [each for each in workers if each.serves(queue)])
    }


def _possible_causes(
    gates: list[Gate], rooms: Counter[str], free_slots: int | None
) -> Iterator[tuple[WaitCause, Gate]]:
    """Yield the possible causes of a wait, the strongest first. ``free_slots`` is None without workers."""
    yield from ((WaitCause.STOPPED, gate) for gate in gates if gate.numbers.at_once == 0)
    yield from ((WaitCause.CLOSED, gate) for gate in gates if gate.closed_for > 0)
    yield from ((WaitCause.PACE, gate) for gate in gates if gate.opens_in > GATE_MARGIN_SECONDS)
    if free_slots is not None:  # without workers, nobody would sweep a dead holder or use its place
        yield from (
            (WaitCause.FULL, gate) for gate in gates if gate.held >= (gate.numbers.at_once or math.inf)
        )
    # A busy gate is briefly open between two starts. It still counts as the cause if workers have free slots.
    if free_slots:
        yield from ((WaitCause.CLOSED, gate) for gate in gates if gate.closed_for > -GATE_MARGIN_SECONDS)
        yield from ((WaitCause.PACE, gate) for gate in gates if _was_out_of_starts(gate))
        in_use = (gate for gate in gates if _has_places_in_use(gate))
        yield from ((WaitCause.FULL, gate) for gate in in_use if rooms[limit_of(gate.row.key)] <= free_slots)


def _was_out_of_starts(gate: Gate) -> bool:
    """Whether the last start exhausted the gate's rate, and no further start was allowed until recently."""
    rate, idle = gate.numbers.rate, seconds_between(gate.row.spent_at, gate.at)
    return bool(rate) and gate.row.spent > gate.numbers.burst - 1 + max(0.0, idle - RECENT_USE_SECONDS) * rate


def _has_places_in_use(gate: Gate) -> bool:
    since = gate.at.timestamp() - RECENT_USE_SECONDS
    return bool(gate.numbers.at_once) and any(each.held or each.fence / 1e6 > since for each in gate.places)
