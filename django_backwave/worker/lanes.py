"""A worker's part in limits: it declares them, finds lanes, and serves the limits of a queue in turn.

It has no thread of its own, so ``run_jobs()`` and the simulator use it too.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from itertools import groupby, islice

from django_backwave.client import limits
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.driver.dispatch import lanes_of
from django_backwave.core.limits import limit_of
from django_backwave.core.work import Claimed
from django_backwave.store.limits import gates, lanes
from django_backwave.store.limits.ring import Ring
from django_backwave.store.orders import Order, Taken
from django_backwave.worker import clock

#: One scan lists lanes with this many statements at most, and then rests so many times as long.
STEPS, REST = 50, 10

#: Seconds between two listings while limited jobs start, and where the code declares no limit.
BUSY_EVERY, UNLIMITED_EVERY = 0.5, 5.0


class Lanes:
    """The lanes that are believed to have jobs. A take corrects that, and a scan finds new ones."""

    def __init__(
        self,
        tasks: Iterable[BackWaveTask],
        *,
        worker: str,
        using: str,
        thorough: bool,
        paced: bool = True,
        random: Callable[[], float] = clock.random,
        monotonic: Callable[[], float] = clock.monotonic,
    ) -> None:
        """``thorough``: every scan lists all lanes, because the caller ends when it finds nothing."""
        self._tasks = {name: task for task in tasks if task.limit for name in (task.job_name, *task.aliases)}
        self.declared = limits.declared(self._tasks.values())
        self._undeclared = dict(self.declared)
        self._worker, self._using, self._thorough, self._monotonic = worker, using, thorough, monotonic
        self._new_ring = partial(Ring, random=random, monotonic=monotonic, paced=paced)
        self._rings = defaultdict[str, dict[str, Ring]](dict)  # by queue and limit, the next in turn first
        self._dry = defaultdict[str, set[str]](set)  # limits that had nothing in a queue's present round
        self._listing: Iterator[tuple[str, list[str]]] | None = None
        self._list_at = -math.inf

    def scan(self, queues: Sequence[str] | None) -> dict[str, float]:
        """Return the queues with lanes, as the driver names them, to add to a scan's answer."""
        self._declare()
        owed = self._monotonic() < self._list_at and not self._thorough
        if not owed:
            self._list(queues)
        due = {lanes_of(queue): 0.0 for queue, rings in self._rings.items() if rings}
        if self._listing or (owed and self.declared):
            due[lanes_of("")] = max(0.001, self._list_at - self._monotonic())  # asks for another scan
        return due

    def _declare(self) -> None:
        if self._undeclared and gates.declare(self._undeclared, using=self._using):
            self._undeclared = {}

    def _list(self, queues: Sequence[str] | None) -> None:
        began, listing = self._monotonic(), self._listing or lanes.listing(queues, using=self._using)
        self._listing = None
        pages = list(islice(listing, None if self._thorough else STEPS))
        self._add((queue, lane) for queue, page in pages for lane in page)
        if len(pages) == STEPS and not self._thorough:
            self._listing = listing
        rest = REST * (self._monotonic() - began)
        self._list_at = began + (rest if self.declared or self._listing else max(rest, UNLIMITED_EVERY))

    def _add(self, found: Iterable[tuple[str, str]]) -> None:
        for (queue, limit), group in groupby(sorted(found), lambda each: (each[0], limit_of(each[1]))):
            self._rings[queue].setdefault(limit, self._new_ring(limit)).add(lane for _, lane in group)

    def take(self, order: Order, *, now: datetime | None = None) -> Taken:
        """Start jobs from a queue's lanes."""
        self._declare()
        rings, dry, jobs, again_in = (
            self._rings[order.queue],
            self._dry[order.queue],
            list[Claimed](),
            math.inf,
        )
        for limit in [each for each in rings if each not in dry]:
            if len(jobs) == order.limit:
                break
            ring = rings[limit] = rings.pop(limit)
            taken = ring.take(
                order._replace(limit=order.limit - len(jobs)), worker=self._worker, using=self._using, now=now
            )
            jobs, again_in = jobs + taken.jobs, min(again_in, taken.again_in)
            dry |= set() if taken.more else {limit}
            if ring.is_unknown and limit in self.declared:  # somebody has deleted its row
                self._undeclared[limit] = self.declared[limit]
            if not ring:
                del rings[limit]
        more = bool(rings.keys() - dry)
        if jobs or not more:
            dry.clear()
        return Taken(jobs, [], more=more, again_in=min(again_in, BUSY_EVERY) if jobs else again_in)

    def line_up(self, taken: Taken, *, now: datetime | None = None) -> Taken:
        """Return an ordinary claim without the limited jobs that it has brought, which go to their lanes.

        Such a job came after other jobs, or was enqueued before its limit was declared.
        """
        tasks = self._tasks
        if tasks and (
            limited := [
                (job, limits.lane_of_stored(tasks[job.name], job.payload))
                for job in taken.jobs
                if job.name in tasks
            ]
        ):
            went = lanes.line_up(limited, worker=self._worker, using=self._using, now=now)
            taken = taken._replace(
                jobs=[job for job in taken.jobs if job.name not in tasks],
                lined=(*taken.lined, *((job.queue, lane) for job, lane in limited)),
                strays=not went,
            )
        self._add(taken.lined)
        return taken
