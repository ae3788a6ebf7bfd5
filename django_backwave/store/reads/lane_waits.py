"""Reads how long the first jobs of lanes have waited, and for what. The cost does not grow with the jobs."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from functools import cache, partial
from itertools import batched
from uuid import UUID

from django.db.models import Count

from django_backwave.core.limits import Gate, Head, lane_of, limit_of
from django_backwave.durations import seconds_between
from django_backwave.models import Lease
from django_backwave.reasons import Reason, reason
from django_backwave.store.engines import engine
from django_backwave.store.limits.lanes import PAGE, queues_with_waiting
from django_backwave.store.operate.pause import Pauses
from django_backwave.store.orders import waiting_jobs
from django_backwave.store.reads import limits, monitor

#: The statements that list the lanes of one limit, and those of one queue.
PAGES_OF_A_LIMIT, PAGES_OF_A_QUEUE = 10, 50

#: If not all lanes are listed, those of so many of the longest running jobs are added.
HOLDERS = 20

#: Seconds for which a closing, a spent pace or a taken place still explains a wait.
LATELY = 60.0


class Cause(StrEnum):
    """What a lane's first job waits for. More workers help only with the last."""

    STOPPED = "stopped"
    CLOSED = "closed"
    PACE = "pace"
    FULL = "full"
    WORKERS = "workers"


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """The longest wait, in seconds, for one queue, limit and cause. ``gate`` may name a tenant."""

    queue: str
    limit: str
    cause: Cause
    age: float
    gate: str
    job_id: UUID

    def behind(self) -> Reason:
        """Return the sentence for a wait behind a full limit."""
        return reason("limit-full/behind", queue=self.queue, limit=self.gate, seconds=self.age)


def waits(at: datetime, paused: Pauses, *, using: str) -> list[Wait]:
    """Return the longest waits first. Paused jobs don't count."""
    heads = [
        (queue, head)
        for queue in queues_with_waiting(using)
        if queue not in paused.queues
        for head in limits.heads(queue, _some_lanes(queue, using), at, using=using)
        if head.name not in paused.names
    ]
    if not heads:
        return []
    gates = limits.gates_of_jobs([(head.lane, head.name) for _, head in heads], at, using=using)
    due, free_slots = _due_times([head for _, head in heads], using), cache(partial(_free_slots, at, using))
    rooms = _rooms(gate for its in gates.values() for gate in its.values() if gate)
    longest = dict[tuple[str, str, Cause], Wait]()
    for queue, head in sorted(
        (each for each in heads if each[1].job_id in due), key=lambda e: due[e[1].job_id]
    ):
        its = [gate for gate in gates[head.lane, head.name].values() if gate]
        cause, gate = _cause(its, rooms, partial(free_slots, queue))
        name = gate.name if gate else head.lane.removesuffix("/")
        age = seconds_between(due[head.job_id], at)
        wait = Wait(queue=queue, limit=limit_of(name), cause=cause, age=age, gate=name, job_id=head.job_id)
        longest.setdefault((queue, wait.limit, cause), wait)
    return list(longest.values())


def with_lanes(ages: dict[str, float], found: Iterable[Wait]) -> dict[str, float]:
    """Return the queues' oldest due ages with the waits that only lack a worker."""
    ages = dict(ages)
    for wait in found:
        if wait.cause is Cause.WORKERS:
            ages[wait.queue] = max(wait.age, ages.get(wait.queue, 0.0))
    return ages


def _some_lanes(queue: str, using: str) -> list[str]:
    """Return a queue's lanes; of a limit with many, the last ones and those of long-running jobs."""
    found, below, pages, is_all = list[str](), None, Counter[str](), True
    for _ in range(PAGES_OF_A_QUEUE):
        lanes, more = limits.unless_unreadable(
            partial(engine(using).list_lanes, queue, below, PAGE, using=using), (list[str](), False)
        )
        found += lanes
        if not more:
            break
        below, limit = lanes[-1], limit_of(lanes[-1])
        pages[limit] += 1
        if pages[limit] >= PAGES_OF_A_LIMIT or sum(limit_of(each) == limit for each in found) >= PAGE:
            below, is_all = lane_of(limit), False
            found.append(below)
    if not is_all:
        running = Lease.objects.using(using).filter(queue=queue, lane__gt="", started_at__isnull=False)
        found += running.order_by("started_at").values_list("lane", flat=True)[:HOLDERS]
    return list(dict.fromkeys(found))


def _due_times(heads: Sequence[Head], using: str) -> dict[UUID, datetime]:
    jobs = waiting_jobs(using).only("due_at").readable().values_list("pk", "due_at")
    batches = batched((head.job_id for head in heads), 500)
    return {job_id: due_at for batch in batches for job_id, due_at in jobs.filter(pk__in=batch)}


def _rooms(gates: Iterable[Gate]) -> Counter[str]:
    """Return the free places of each limit, over those of its tenants that have jobs."""
    rooms = Counter[str]()
    for gate in {gate.row.key: gate for gate in gates}.values():
        rooms[limit_of(gate.row.key)] += max(0, (gate.numbers.at_once or 0) - gate.held)
    return rooms


def _free_slots(at: datetime, using: str, queue: str) -> int:
    held = dict(Lease.objects.using(using).order_by().values_list("worker").annotate(Count("pk")))
    workers = (each for each in monitor.live_workers(using=using, now=at) if each.serves(queue))
    return sum(max(0, each.concurrency - held.get(each.name, 0)) for each in workers)


def _cause(
    gates: list[Gate], rooms: Counter[str], free_slots: Callable[[], int]
) -> tuple[Cause, Gate | None]:
    """Return the strongest reason for a wait, and the gate that has it."""
    tests: dict[Cause, Callable[[Gate], bool]] = {
        Cause.STOPPED: lambda gate: gate.numbers.at_once == 0,
        Cause.CLOSED: lambda gate: gate.closed_for > -LATELY,
        Cause.PACE: _was_out_of_starts,
        Cause.FULL: lambda gate: _is_full(gate, rooms[limit_of(gate.row.key)], free_slots),
    }
    found = ((cause, gate) for cause, applies in tests.items() for gate in gates if applies(gate))
    return next(found, (Cause.WORKERS, None))


def _was_out_of_starts(gate: Gate) -> bool:
    """Whether the last start left none, and the next was not allowed until lately."""
    rate, idle = gate.numbers.rate, seconds_between(gate.row.spent_at, gate.at)
    return bool(rate) and gate.row.spent > gate.numbers.burst - 1 + max(0.0, idle - LATELY) * rate


def _is_full(gate: Gate, room: int, free_slots: Callable[[], int]) -> bool:
    """Whether all places are held, or are free only for the moment between two jobs."""
    if gate.numbers.at_once is None:
        return False
    since = gate.at.timestamp() - LATELY
    is_in_use = any(place.held or place.fence / 1e6 > since for place in gate.places)
    return gate.held >= gate.numbers.at_once or (is_in_use and room <= free_slots())
