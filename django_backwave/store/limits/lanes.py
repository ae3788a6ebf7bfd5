"""Finds the lanes that have jobs, and moves jobs into and out of them."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from itertools import chain, islice
from uuid import UUID

from django.db.models import Case, QuerySet, Value, When

from django_backwave.core.limit_routes import Routes
from django_backwave.core.states import READY, WAITING
from django_backwave.core.work import Claimed
from django_backwave.models import Job
from django_backwave.models.readable import require
from django_backwave.store import fence
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.common.pending_jobs import in_lane, priorities, ready_jobs, waiting_jobs
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.database import clock
from django_backwave.store.database.locking import NOBODY, skip_locked, writing
from django_backwave.store.engines import engine

#: How many jobs at the head of a lane or a queue are searched for ones that belong elsewhere.
HEAD = 500

#: One ``sort_due_into_lanes()`` handles at most this many priorities, and this many batches of each.
PRIORITIES = 10
SLICES = 10

#: The rows that one statement of ``iter_queue_lanes()`` reads: at first, and once it has found many lanes.
PAGE = 200
LARGE_PAGE = 5000


def listing(queues: Sequence[str] | None, *, using: str) -> Iterator[tuple[str, list[str]]]:
    """Yield queues with their lanes, one statement at a time. None asks for all queues."""
    for queue in queues_with_waiting(using) if queues is None else queues:
        lanes, more, size = list[str](), True, PAGE
        while more:
            lanes, more = quarantining_unreadable(engine(using).list_lanes)(
                queue, lanes[-1] if lanes else None, size, using=using
            )
            size = LARGE_PAGE if len(lanes) * 10 > size else PAGE
            yield queue, lanes


def queues_with_waiting(using: str) -> Iterator[str]:
    """Yield the queues that have waiting jobs, with one index lookup per queue."""
    queue = None
    while (queue := _queue_below(queue, using=using)) is not None:
        yield queue


@quarantining_unreadable
def _queue_below(queue: str | None, *, using: str) -> str | None:
    names = waiting_jobs(using).order_by("-queue").values_list("queue", flat=True)
    found = (names if queue is None else names.filter(queue__lt=queue)).first()
    require(isinstance(found, str | None))
    return found


def move_to_lanes(
    jobs: Sequence[tuple[Claimed, str]], *, worker: str, using: str, now: datetime | None = None
) -> bool:
    """Move claimed jobs to their lanes through the fence, without running them; return whether all moved.

    A job that is locked, or whose cancel was requested, stays with the worker, which must hand it back.
    """
    groups, count = defaultdict[tuple[str, int], list[UUID]](list), 0
    with writing(using):
        rows = Job.objects.using(using).filter(
            pk__in=[job.job_id for job, _ in jobs], cancel_requested_at=None
        )
        free = set(skip_locked(rows, using=using).values_list("pk", flat=True))
        for job, lane in jobs:
            if job.job_id in free:
                groups[lane, job.attempt].append(job.job_id)
        for (lane, attempt), ids in groups.items():
            held = fence.held(ids, attempt, worker, using=using, now=now)
            count += held.update(
                state=WAITING, lane=lane, worker="", lease_expires_at=None, unstarted=Job.one_more_unstarted()
            )
    return count == len(jobs)


def is_for_others(request: ClaimRequest, lane: str, *, using: str) -> bool:
    """Whether this worker can't run any job at a lane's head. Evicting them would hinder other workers."""
    if not request.unable:
        return False
    names = set(in_lane(request.queue, lane, using).values_list("name", flat=True)[:HEAD])
    return bool(names) and names <= request.unable


def evict_paused(request: ClaimRequest, lane: str, *, using: str) -> bool:
    """Make the jobs of paused names at a lane's head READY, and return whether there were any.

    The ordinary claim skips such jobs at a bounded cost, and returns them to the lane after the pause.
    """
    jobs = in_lane(request.queue, lane, using)
    ids = [pk for pk, name in jobs.values_list("pk", "name")[:HEAD] if name in request.skip_names]
    if not ids:
        return False
    with writing(using):
        ids = list(skip_locked(jobs.filter(pk__in=ids).order_by(), using=using).values_list("pk", flat=True))
        return bool(Job.objects.using(using).filter(pk__in=ids).update(state=READY))


@quarantining_unreadable
def sort_due(
    queue: str, routes: Routes, *, skip_names: Collection[str], using: str, now: datetime | None = None
) -> set[str]:
    """Move the limited jobs at the front of a queue to their lanes, and return those lanes.

    This continues batch by batch, as long as at least half of a batch's jobs are moved.
    """
    due = ready_jobs(using).filter(queue=queue, due_at__lte=clock.read(using, now)).order_by("due_at", "pk")
    lanes = set[str]()
    for priority in islice(priorities(queue, using), PRIORITIES):
        for _ in range(SLICES):
            moved = sort(due.filter(priority=priority), routes, skip_names=skip_names, using=using)
            lanes.update(moved)
            if len(moved) * 2 < HEAD:
                break
    return lanes


def sort(jobs: QuerySet[Job], routes: Routes, *, skip_names: Collection[str] = (), using: str) -> list[str]:
    """Move the limited jobs among the first ``HEAD_SIZE`` to their lanes; return each moved job's lane.

    The jobs are not claimed, so the move costs them no attempt.
    """
    first = jobs.values_list("pk", "name", "lane")[:HEAD]
    ids = [pk for pk, name, lane in first if (lane or name in routes) and name not in skip_names]
    if not ids:
        return []
    groups = defaultdict[str, list[UUID]](list)
    with writing(using):
        rows = skip_locked(jobs.filter(pk__in=[*ids, NOBODY]).order_by(), using=using)
        for pk, state, lane, name, payload in rows.values_list(
            "pk", "state", "lane", "name", Job.as_stored("payload")
        ):
            own = routes.own_lane(name, payload, lane)
            require(isinstance(own, str))
            if own and (state, lane) != (WAITING, own):
                groups[own].append(pk)
        if groups:
            lanes = Case(*(When(pk__in=pks, then=Value(lane)) for lane, pks in groups.items()))
            moving = Job.objects.using(using).filter(pk__in=list(chain.from_iterable(groups.values())))
            moving.update(state=WAITING, lane=lanes)
    return [lane for lane, pks in groups.items() for _ in pks]
