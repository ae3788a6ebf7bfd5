"""Reads how long and why the first job of each lane has waited. The cost doesn't grow with the jobs."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from functools import cache, partial
from itertools import batched, islice
from uuid import UUID

from django.db.models import Count, F, OuterRef, Subquery

from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.core.limiting.limits import Gate, LaneHead, lane_of, limit_of
from django_backwave.models import Lease, Limit
from django_backwave.monitoring.reads.waits import backdated, limits
from django_backwave.monitoring.reads.waits.stalls import StallDetector
from django_backwave.reasons import Reason
from django_backwave.store.common.pending_jobs import jobs_in_lane, waiting_jobs
from django_backwave.store.database.locking import force_index
from django_backwave.store.engines import get_engine
from django_backwave.store.latches import queries
from django_backwave.store.limits.lanes import PAGE_SIZE, queues_with_waiting_jobs
from django_backwave.store.operate.pause import Pauses
from django_backwave.store.reads import lookups
from django_backwave.why_messages import build_reason

#: The maximum number of statements that list the lanes of one limit, and of one queue.
MAX_PAGES_PER_LIMIT = 10
MAX_PAGES_PER_QUEUE = 50

#: How many of a lane's first jobs are searched to find one whose job name isn't paused.
MAX_PAUSED_JOBS_SKIPPED = 200

#: If there are too many lanes to list, the lanes of this many longest-running jobs are added to the sample.
LONGEST_RUNNING_SAMPLE = 20

#: The maximum number of lanes that are searched for a longer wait behind a backdated first job.
MAX_BACKDATED_LANES = 50

#: A limit counts as the cause of a wait if its rate was used up, or a job started, within this many seconds.
RECENT_USE_SECONDS = 60.0

#: The tolerance, in seconds, around the time at which a limit lets the next job start. A limit that opens
#: sooner than this is not certain to cause a wait, and one that opened this recently may still do so.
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
    """The longest wait under a limit, for one queue, limit and cause. ``gate`` is the limit with its tenant.

    ``stands_still`` means that the limit is full and its running jobs make no progress. Such a wait is listed
    separately, so that a longer wait of a busy tenant can't hide a tenant whose jobs hang.
    ``gate_by_lane`` has all sampled lanes that wait for this limit and cause. A job with several limits is in
    the lane of only one, so a gate may belong to another limit than its lane.
    """

    queue: str
    limit: str
    cause: WaitCause
    age: float
    gate: str
    job_id: UUID
    closed_until: datetime | None = None
    stands_still: bool = False
    gate_by_lane: dict[str, str] = field(default_factory=dict, compare=False)

    def full_limit_reason(self) -> Reason:
        """Return the ``Reason`` which says that the limit is full, and for how long jobs have waited."""
        return build_reason("limit-full/behind", queue=self.queue, limit=self.gate, seconds=self.age)


def find_longest_waits(at: datetime, paused: Pauses, *, using: str) -> list[LaneWait]:
    """Return the longest wait per queue, limit and cause, the longest first. Paused jobs are ignored."""
    stopped = cache(partial(_lanes_with_zero_concurrency, using))
    heads = [
        (queue, head)
        for queue in queues_with_waiting_jobs(using)
        if queue not in paused.queues
        for head in limits.read_first_job_per_lane(
            queue, _sample_lanes(queue, stopped, using), at, using=using
        )
    ]
    if held := [(queue, head) for queue, head in heads if head.name in paused.names]:
        by_job = limits.limits_by_job_name(using=using)
        shared = {limit for name, used in by_job.items() if name not in paused.names for limit in used}
        heads = [(queue, head) for queue, head in heads if head.name not in paused.names]
        for queue, head in held:
            if limit_of(head.lane) in shared:
                heads += ((queue, each) for each in _first_unpaused_job(queue, head, paused, at, using))
    return _longest_waits_of_first_jobs(_correct_backdated_heads(heads, paused, at, using), at, using)


def _correct_backdated_heads(
    heads: list[tuple[str, LaneHead]], paused: Pauses, at: datetime, using: str
) -> list[tuple[str, LaneHead]]:
    """Replace each backdated first job by its lane's longest wait, with the wait's start as ``due_at``."""
    same_range = {column: OuterRef(column) for column in ("queue", "lane", "priority")}
    second_job = waiting_jobs(using).filter(**same_range)
    by_id, to_search = {head.job_id: (queue, head) for queue, head in heads}, []
    for ids in batched(list(by_id), queries.BATCH_SIZE):
        rows = queries.jobs_by_id(ids, using).filter(enqueued_at__gt=F("due_at"))
        for job_id, priority, enqueued_at, second_id in rows.values_list(
            "pk", "priority", "enqueued_at", Subquery(second_job.values("pk")[1:2])
        ):
            queue, head = by_id[job_id]
            by_id[job_id] = queue, head._replace(due_at=backdated.waiting_since(head.due_at, enqueued_at, at))
            if second_id is not None:
                to_search.append((second_id, job_id, priority))
    # Ids rise with the time of the enqueue, so this prefers the lanes with the oldest second jobs.
    for _, job_id, priority in sorted(to_search)[:MAX_BACKDATED_LANES]:
        queue, head = by_id[job_id]
        jobs = jobs_in_lane(queue, head.lane, using).filter(priority=priority)
        most = backdated.rows_per_range(len(to_search))
        with force_index("backwave_waiting", using):
            wait = backdated.find_longest_wait(jobs, at, limit=most, skip_names=paused.names)
        if wait and wait.since < head.due_at:
            by_id[job_id] = queue, LaneHead(head.lane, wait.job_id, wait.name, wait.since)
    return list(by_id.values())


def _first_unpaused_job(
    queue: str, head: LaneHead, paused: Pauses, at: datetime, using: str
) -> list[LaneHead]:
    """Return the lane's first job whose name isn't paused, if it is due and near the front of the lane."""
    jobs = jobs_in_lane(queue, head.lane, using)
    first = jobs.values_list("pk", "name", "due_at")
    found = (each for each in first[:MAX_PAUSED_JOBS_SKIPPED] if each[1] not in paused.names)
    return [
        LaneHead(head.lane, pk, name, to_utc(due_at))
        for pk, name, due_at in islice(found, 1)
        if to_utc(due_at) <= at
    ]


def wait_of_lane(queue: str, lane: str, at: datetime, *, using: str) -> list[LaneWait]:
    """Return the wait of one lane's first job, if it has one."""
    return _longest_waits_of_first_jobs(
        [(queue, head) for head in limits.read_first_job_per_lane(queue, [lane], at, using=using)], at, using
    )


def _longest_waits_of_first_jobs(
    heads: list[tuple[str, LaneHead]], at: datetime, using: str
) -> list[LaneWait]:
    if not heads:
        return []
    gates = limits.limit_states_for_jobs([(head.lane, head.name) for _, head in heads], at, using=using)
    free_places = _spare_concurrency_by_limit(
        gate for by_limit in gates.values() for gate in by_limit.values() if gate
    )
    free_slots = _free_slots({queue for queue, _ in heads}, at, using)
    longest, stalls = dict[tuple[str, str, WaitCause, bool], LaneWait](), StallDetector(at, using)
    for queue, head in sorted(heads, key=lambda each: each[1].due_at):
        job_gates = [gate for gate in gates[head.lane, head.name].values() if gate]
        cause, gate = next(
            _possible_wait_causes(job_gates, free_places, free_slots.get(queue)), (WaitCause.WORKERS, None)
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
            and not stalls.is_limit_progressing(gate, queue, age),
        )
        longest_wait = longest.setdefault((queue, wait.limit, cause, wait.stands_still), wait)
        longest_wait.gate_by_lane[head.lane] = name
    return list(longest.values())


def merge_lane_waits_into_due_ages(ages: dict[str, float], waits: Iterable[LaneWait]) -> dict[str, float]:
    """Return each queue's oldest due age, including the lane waits that only lack a worker."""
    ages = dict(ages)
    for wait in waits:
        if wait.cause is WaitCause.WORKERS:
            ages[wait.queue] = max(wait.age, ages.get(wait.queue, 0.0))
    return ages


def _sample_lanes(queue: str, read_stopped_lanes: Callable[[], list[str]], using: str) -> list[str]:
    """Return the names of a queue's lanes that have waiting jobs, or a sample if there are too many.

    For a limit with too many tenants, the sample has the lanes that sort last by name, the lanes whose
    concurrency is set to 0, and the lanes of the longest-running jobs.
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
        found += read_stopped_lanes()
    return list(dict.fromkeys(found))


def _lanes_with_zero_concurrency(using: str) -> list[str]:
    rows = Limit.objects.using(using).filter(set_at_once=0, pk__contains="/")
    return list(rows.values_list("pk", flat=True)[:PAGE_SIZE])


def _spare_concurrency_by_limit(gates: Iterable[Gate]) -> Counter[str]:
    """Return how many more jobs each limit would let run, summed over the tenants that have waiting jobs."""
    free_places = Counter[str]()
    for gate in {gate.row.key: gate for gate in gates}.values():
        free_places[limit_of(gate.row.key)] += max(0, (gate.numbers.at_once or 0) - gate.held)
    return free_places


def _free_slots(queues: set[str], at: datetime, using: str) -> dict[str, int]:
    """Return the free slots of each queue that has live workers."""
    workers = lookups.live_workers(using=using, now=at)
    held = dict(Lease.objects.using(using).order_by().values_list("worker").annotate(Count("pk")))
    return {
        queue: sum(each.free_slots(held.get(each.name, 0)) for each in serving)
        for queue in queues
        if (serving := [each for each in workers if each.serves(queue)])
    }


def _possible_wait_causes(
    gates: list[Gate], free_places: Counter[str], free_slots: int | None
) -> Iterator[tuple[WaitCause, Gate]]:
    """Yield each limit that may cause a job's wait, with the kind of cause, the most certain first.

    ``free_slots`` is the number of free slots of the queue's workers, or None if the queue has no worker.
    """
    yield from ((WaitCause.STOPPED, gate) for gate in gates if gate.numbers.at_once == 0)
    yield from ((WaitCause.CLOSED, gate) for gate in gates if gate.closed_for > 0)
    yield from ((WaitCause.PACE, gate) for gate in gates if gate.opens_in > GATE_MARGIN_SECONDS)
    # Blame a full limit only if the queue has workers. Without any, the jobs that fill the limit may belong
    # to dead workers, and no job would start even if the limit allowed it.
    if free_slots is not None:
        yield from (
            (WaitCause.FULL, gate) for gate in gates if gate.held >= (gate.numbers.at_once or math.inf)
        )
    # A limit that is in constant use is briefly open between two starts. If workers have free slots, they
    # can't be the cause, so blame a limit that was recently closed, out of starts or full.
    if free_slots:
        yield from ((WaitCause.CLOSED, gate) for gate in gates if gate.closed_for > -GATE_MARGIN_SECONDS)
        yield from ((WaitCause.PACE, gate) for gate in gates if _was_rate_recently_exhausted(gate))
        in_use = (gate for gate in gates if _has_running_or_recent_jobs(gate))
        yield from (
            (WaitCause.FULL, gate) for gate in in_use if free_places[limit_of(gate.row.key)] <= free_slots
        )


def _was_rate_recently_exhausted(gate: Gate) -> bool:
    """Whether a rate limit allowed no further start until recently, because its last start used it up."""
    rate, idle = gate.numbers.rate, seconds_between(gate.row.spent_at, gate.at)
    return bool(rate) and gate.row.spent > gate.numbers.burst - 1 + max(0.0, idle - RECENT_USE_SECONDS) * rate


def _has_running_or_recent_jobs(gate: Gate) -> bool:
    since = gate.at.timestamp() - RECENT_USE_SECONDS
    return bool(gate.numbers.at_once) and any(each.held or each.fence / 1e6 > since for each in gate.places)
