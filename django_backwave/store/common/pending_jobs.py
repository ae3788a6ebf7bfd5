"""Queries for jobs that have not started, and for their distinct queues and priorities."""

from collections.abc import Iterator, Sequence

from django_backwave.core.states import READY, WAITING
from django_backwave.models import Job
from django_backwave.models.readable import Readable, require_readable


def waiting_jobs(using: str) -> Readable[Job]:
    """Return the WAITING jobs, which wait for other jobs or for a limit."""
    return Job.objects.using(using).filter(state=WAITING)


def jobs_in_lane(queue: str, lane: str, using: str) -> Readable[Job]:
    """Return the jobs of a lane, in the order in which they start."""
    return waiting_jobs(using).filter(queue=queue, lane=lane).order_by("-priority", "due_at", "pk")


def ready_jobs(using: str) -> Readable[Job]:
    """Return the READY jobs, whether they are due yet or not."""
    return Job.objects.using(using).filter(state=READY)


def ready_priorities(queue: str, using: str) -> Iterator[int]:
    """Yield the distinct priorities of a queue's ready jobs, highest first, with one index lookup each."""
    jobs = ready_jobs(using).filter(queue=queue).order_by("-priority").values_list("priority", flat=True)
    priority = jobs.first()
    while priority is not None:
        require_readable(isinstance(priority, int))
        yield priority
        priority = jobs.filter(priority__lt=priority).first()


def ready_queues(queues: Sequence[str] | None, using: str) -> Iterator[str]:
    """Yield the given queues. For None, yield all queues with ready jobs, with one index lookup each."""
    if queues is not None:
        yield from queues
        return
    names = ready_jobs(using).order_by("queue").values_list("queue", flat=True)
    name = names.first()
    while name is not None:
        require_readable(isinstance(name, str))
        yield name
        name = names.filter(queue__gt=name).first()
