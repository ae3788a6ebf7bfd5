"""Finds the lanes that have jobs, and moves jobs into and out of them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from uuid import UUID

from django_backwave.core.states import READY, WAITING
from django_backwave.core.work import Claimed
from django_backwave.models import Job
from django_backwave.store import fence
from django_backwave.store.database.locking import unlocked, writing
from django_backwave.store.engines import engine
from django_backwave.store.orders import Order, in_lane, waiting_jobs
from django_backwave.store.unreadable import past_unreadable, require

#: The jobs at the head of a lane that are checked for paused names.
HEAD = 500


def listing(queues: Sequence[str] | None, *, using: str) -> Iterator[tuple[str, list[str]]]:
    """Yield queues with their lanes, one statement at a time. None asks for all queues."""
    for queue in _queues(using) if queues is None else queues:
        lanes, more = list[str](), True
        while more:
            lanes, more = past_unreadable(engine(using).list_lanes)(
                queue, lanes[-1] if lanes else None, using=using
            )
            yield queue, lanes


def _queues(using: str) -> Iterator[str]:
    queue = None
    while (queue := _queue_below(queue, using=using)) is not None:
        yield queue


@past_unreadable
def _queue_below(queue: str | None, *, using: str) -> str | None:
    names = waiting_jobs(using).order_by("-queue").values_list("queue", flat=True)
    found = (names if queue is None else names.filter(queue__lt=queue)).first()
    require(isinstance(found, str | None))
    return found


def line_up(
    jobs: Sequence[tuple[Claimed, str]], *, worker: str, using: str, now: datetime | None = None
) -> bool:
    """Put claimed jobs into their lanes through the fence, unrun; return whether all of them went.

    One that is locked, or whose cancel was requested, stays with the worker, which must hand it back.
    """
    groups, count = defaultdict[tuple[str, int], list[UUID]](list), 0
    with writing(using):
        rows = Job.objects.using(using).filter(
            pk__in=[job.job_id for job, _ in jobs], cancel_requested_at=None
        )
        free = set(unlocked(rows, using=using).values_list("pk", flat=True))
        for job, lane in jobs:
            if job.job_id in free:
                groups[lane, job.attempt].append(job.job_id)
        for (lane, attempt), ids in groups.items():
            held = fence.held(ids, attempt, worker, using=using, now=now)
            count += held.update(state=WAITING, lane=lane, worker="", lease_expires_at=None)
    return count == len(jobs)


def evict_paused(order: Order, lane: str, *, using: str) -> bool:
    """Make the jobs of paused names at a lane's head READY, and return whether there were any.

    The ordinary claim steps over them at a bounded cost, and puts them back after the pause.
    """
    jobs = in_lane(order.queue, lane, using)
    ids = [pk for pk, name in jobs.values_list("pk", "name")[:HEAD] if name in order.without]
    if not ids:
        return False
    with writing(using):
        ids = list(unlocked(jobs.filter(pk__in=ids).order_by(), using=using).values_list("pk", flat=True))
        return bool(Job.objects.using(using).filter(pk__in=ids).update(state=READY))
