"""Reads the numbers of ``backwave_status``."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django.db.models import Count, Min, Q, QuerySet

from django_backwave.core import bridge
from django_backwave.core.states import JobState
from django_backwave.durations import seconds_between
from django_backwave.models import Job, Worker
from django_backwave.store.database import clock
from django_backwave.store.operate.pause import pauses
from django_backwave.store.orders import priorities, ready_queues
from django_backwave.store.reads import lane_waits, limits, messages, monitor
from django_backwave.store.reads.latches import held_by_failures
from django_backwave.store.reads.queues import MOST, backlogs, count

#: The longest lanes that are listed.
MOST_LANES = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueStatus:
    """One queue's numbers. ``oldest_due_age`` is in seconds, None if nothing is due.

    ``at_least`` names the numbers whose count ended at its bound. Dead jobs are None if not counted.
    """

    queue: str
    ready: int = 0
    due: int = 0
    oldest_due_age: float | None = None
    running: int = 0
    waiting: int = 0
    held: int = 0  # of the waiting ones, by a parent that has failed
    dead_lettered: int | None = 0
    quarantined: int | None = 0
    at_least: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus:
    """One live worker. ``queues`` None means all; ``seen_ago`` is in seconds."""

    name: str
    queues: list[str] | None
    excluded_queues: list[str]
    names: list[str] = field(repr=False)
    concurrency: int
    seen_ago: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Overview:
    """The whole picture at one instant of the database's clock."""

    at: datetime
    queues: list[QueueStatus]
    workers: list[WorkerStatus]
    unserved_queues: list[str]
    unserved_names: list[str]
    paused_queues: list[str]
    paused_names: list[str]
    dead_counted: bool
    lanes: list[limits.LaneStatus]
    lane_waits: list[lane_waits.Wait]
    messages: messages.MessagesStatus


def overview(
    *,
    most: int = MOST,
    all_dead: bool = False,
    all_names: bool = False,
    using: str,
    now: datetime | None = None,
) -> Overview:
    """Count the jobs of each queue, and find the queues and job names that no live worker serves.

    Of ready and dead jobs it reads ``most``, unless ``all_dead`` or ``all_names`` asks for all. Jobs that
    succeeded or were cancelled are not counted: there may be millions of them.
    """
    at = clock.read(using, now)
    workers = sorted(monitor.live_workers(using=using, now=at), key=lambda worker: worker.name)
    ready = _jobs(JobState.READY, using).order_by("queue", "priority")
    few = not count(ready, most).more
    numbers = _all_ready(ready, at) if few else _first_ready(most, at, using)
    looked_at = [ready] if few or all_names else [ready.filter(queue=queue)[:most] for queue in numbers]
    names = {name for jobs in looked_at for name in _names(jobs)}
    others = _others(most, all_dead=all_dead, using=using)
    for queue in set(numbers).union(*filter(None, others.values())):
        for name, by_queue in others.items():
            numbers.setdefault(queue, {})[name] = None if by_queue is None else by_queue[queue]
    paused = pauses(using=using)
    lanes = limits.waiting(using=using) if others["waiting"] else []
    waits = lane_waits.waits(at, paused, using=using) if lanes else []
    for queue, age in lane_waits.with_lanes({}, waits).items():
        its = numbers.setdefault(queue, {})
        its["oldest_due_age"] = max(age, its.get("oldest_due_age") or 0.0)
    queues = [QueueStatus(queue=queue, **numbers[queue]) for queue in sorted(numbers)]
    with_lanes = {queue for _, queue, _ in lanes}
    if lanes:
        limited = _jobs(JobState.WAITING, using).filter(lane__gt="")
        names |= set(_names(limited if all_names else limited[:most]))
    dead = others["dead_lettered"]
    any_dead = dead is None or any(dead[queue] for queue in bridge.QUEUES)
    return Overview(
        at=at,
        queues=queues,
        workers=[_status(worker, at) for worker in workers],
        unserved_queues=unserved_queues(
            (each.queue for each in queues if each.ready or each.running or each.queue in with_lanes), workers
        ),
        unserved_names=sorted(names - {name for worker in workers for name in worker.names}),
        paused_queues=sorted(paused.queues),
        paused_names=sorted(paused.names),
        dead_counted=None not in others.values(),
        lanes=limits.statuses(lanes[:MOST_LANES], at, using=using),
        lane_waits=waits,
        messages=messages.status(workers, at, any_dead=any_dead, using=using),
    )


def _jobs(state: JobState, using: str) -> QuerySet[Job]:
    return Job.objects.using(using).filter(state=state.value).only("queue", "name").readable()


def _names(jobs: QuerySet[Job]) -> Iterable[str]:
    return (jobs if jobs.query.is_sliced else jobs.order_by().distinct()).values_list("name", flat=True)


def _all_ready(ready: QuerySet[Job], at: datetime) -> dict[str, dict[str, Any]]:
    """Count all ready jobs in one statement, however many queues there are."""
    due = Q(due_at__lte=at)
    rows = ready.order_by().values("queue")
    return {
        row["queue"]: {"ready": row["ready"], "due": row["due"], "oldest_due_age": _age(row["oldest"], at)}
        for row in rows.annotate(
            ready=Count("pk"), due=Count("pk", filter=due), oldest=Min("due_at", filter=due)
        )
    }


def _first_ready(most: int, at: datetime, using: str) -> dict[str, dict[str, Any]]:
    """Count the ready jobs of every queue and priority up to a bound."""
    tracks = [
        (queue, priority) for queue in ready_queues(None, using) for priority in priorities(queue, using)
    ]
    return {
        queue: {
            "ready": backlog.ready.value,
            "due": backlog.due.value,
            "oldest_due_age": _age(backlog.oldest_due, at),
            "at_least": tuple(name for name in ("ready", "due") if getattr(backlog, name).more),
        }
        for queue, backlog in backlogs(tracks, most=most, at=at, using=using).items()
    }


def _age(since: datetime | None, at: datetime) -> float | None:
    return None if since is None else seconds_between(since, at)


def _others(most: int, *, all_dead: bool, using: str) -> dict[str, Counter[str] | None]:
    """Count the jobs of the other states by queue.

    Too many dead jobs are not counted at all: a part of them would show 0 for a queue that has thousands.
    """
    counts: dict[str, Counter[str] | None] = {
        "running": _by_queue(_jobs(JobState.RUNNING, using)),
        "waiting": _by_queue(_jobs(JobState.WAITING, using)),
    }
    counts["held"] = _by_queue(held_by_failures(using=using)) if counts["waiting"] else Counter()
    for state in (JobState.DEAD_LETTERED, JobState.QUARANTINED):
        dead = _jobs(state, using).order_by("finished_at")
        counts[state.name.lower()] = _by_queue(dead) if all_dead or not count(dead, most).more else None
    return counts


def _by_queue(jobs: QuerySet[Job]) -> Counter[str]:
    return Counter(dict(jobs.order_by().values_list("queue").annotate(Count("pk"))))


def _status(worker: Worker, at: datetime) -> WorkerStatus:
    return WorkerStatus(
        name=worker.name,
        queues=worker.queues,
        excluded_queues=worker.excluded_queues or [],
        names=worker.names,
        concurrency=worker.concurrency,
        seen_ago=max(0.0, seconds_between(worker.seen_at, at)),
    )


def unserved_queues(queues: Iterable[str], workers: Sequence[Worker]) -> list[str]:
    """Return those of the queues that none of the workers serves, in order."""
    return sorted({queue for queue in queues if not any(worker.serves(queue) for worker in workers)})
