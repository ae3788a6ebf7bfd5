"""What a claim asks for and returns, and the index steps from one queue or priority to the next."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from django_backwave.core.driver.dispatch import queue_of
from django_backwave.core.limits import Grant
from django_backwave.core.protocol import Claim, ClaimAnswered, Place
from django_backwave.core.states import READY, WAITING
from django_backwave.core.work import Claimed
from django_backwave.models import Job
from django_backwave.models.readable import Readable
from django_backwave.store.ends import Late
from django_backwave.store.paused_names import PausedNames
from django_backwave.store.unreadable import require


class Order(NamedTuple):
    """A request for up to ``limit`` due jobs of a queue.

    ``lease``: seconds, for jobs that have none of their own. ``slots``: how many of them may be jobs that
    may not wait for a free slot (``Claimed.may_wait``). ``without``: job names to leave alone. ``past``:
    places, one a priority at most, behind which to look; a hint that earlier claims give. ``among``: where to
    look past the names left alone, as ``look`` has found. ``also``: further queues, from which to take in
    turn what the first one does not have.
    """

    queue: str
    limit: int
    slots: int
    lease: float
    without: tuple[str, ...] = ()
    past: tuple[Place, ...] = ()
    among: PausedNames | None = None
    also: tuple[str, ...] = ()

    @classmethod
    def of(cls, claim: Claim, *, lease: float) -> Order:
        """Return what a worker's claim asks for; ``lease`` is the worker's own."""
        queue, limit, slots = queue_of(claim.queue), claim.limit, claim.slots
        return cls(queue, limit, slots, lease, claim.without, claim.past, also=claim.also)

    @property
    def queues(self) -> tuple[str, ...]:
        """The queues in the order in which they are taken from."""
        return (self.queue, *self.also)


class Taken(NamedTuple):
    """The result of a claim: the jobs to run, and the expired ones that it cancelled.

    ``passed``: so many more were due, and may not wait for a slot. ``past``: how far a claim that left names
    alone has looked, for the next one. If it did not come any further, either the limit or the end of the
    queue was reached.
    """

    jobs: list[Claimed]
    late: list[Late]
    passed: int = 0
    past: tuple[Place, ...] = ()
    lined: tuple[tuple[str, str], ...] = ()  # queue and lane of each job that went to its lane instead
    strays: bool = False  # some that should have gone are still the worker's
    more: bool = False  # of lanes: the next take may find something at once
    again_in: float = math.inf  # of lanes: seconds until one may open

    def answer(self, claim: Claim, *, sent_at: float, now: float) -> ClaimAnswered:
        """Return the driver's event."""
        return ClaimAnswered(
            now,
            claim,
            self.jobs,
            sent_at,
            late=len(self.late) + len(self.lined),
            passed=self.passed,
            past=self.past,
            lined=frozenset(queue for queue, _ in self.lined),
            strays=self.strays,
            more=self.more,
            again_in=self.again_in,
        )


#: The grants that still held, each with its job, or with None if its lane had no more.
type Started = list[tuple[Grant, Claimed | None]]


def waiting_jobs(using: str) -> Readable[Job]:
    """Return the jobs that wait for others, or in a lane."""
    return Job.objects.using(using).filter(state=WAITING)


def in_lane(queue: str, lane: str, using: str) -> Readable[Job]:
    """Return the jobs of a lane, in the order in which they start."""
    return waiting_jobs(using).filter(queue=queue, lane=lane).order_by("-priority", "due_at", "pk")


def ready_jobs(using: str) -> Readable[Job]:
    """Return the rows of the claim's index."""
    return Job.objects.using(using).filter(state=READY)


def priorities(queue: str, using: str) -> Iterator[int]:
    """Yield the distinct priorities of a queue's ready jobs, highest first, one index step each."""
    jobs = ready_jobs(using).filter(queue=queue).order_by("-priority").values_list("priority", flat=True)
    priority = jobs.first()
    while priority is not None:
        require(isinstance(priority, int))
        yield priority
        priority = jobs.filter(priority__lt=priority).first()


def ready_queues(queues: Sequence[str] | None, using: str) -> Iterator[str]:
    """Yield these queues, or all that have ready jobs, one index step each."""
    if queues is not None:
        yield from queues
        return
    names = ready_jobs(using).order_by("queue").values_list("queue", flat=True)
    name = names.first()
    while name is not None:
        require(isinstance(name, str))
        yield name
        name = names.filter(queue__gt=name).first()


class Completion(Enum):
    """What came of an atomic job's fenced UPDATE."""

    REFUSED = auto()
    DONE = auto()
    OWES = auto()  # done, and it has children to tell
