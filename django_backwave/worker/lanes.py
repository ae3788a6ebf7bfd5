"""A worker's part in limits: it declares them, finds lanes, and serves the limits of a queue in turn.

It has no thread of its own, so ``run_jobs()`` and the simulator use it too.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import groupby

from django_backwave.client import lanes as code
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.driver.dispatch import lanes_of
from django_backwave.core.limits import limit_of
from django_backwave.core.work import AttemptKey, Claimed
from django_backwave.store.limits import declarations, gates, lanes
from django_backwave.store.limits.take import Setup, Taker
from django_backwave.store.orders import Order, Taken
from django_backwave.worker import clock

#: One scan stops listing after so many statements or lanes, and then rests so many times as long.
STEPS, LANES, REST = 50, 10_000, 10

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
        strict: bool = False,
        random: Callable[[], float] = clock.random,
        monotonic: Callable[[], float] = clock.monotonic,
    ) -> None:
        """``thorough``: every look is at all lanes, because the caller ends when it finds nothing."""
        tasks = list(tasks)
        self.declared = code.declared(tasks)
        self._names = {name for task in tasks for name in (task.job_name, *task.aliases)}
        self._is_declared = False
        self._last: list[Claimed] = []  # what the last take has started
        self._using, self._thorough, self._monotonic = using, thorough, monotonic
        asks = not (thorough or strict)  # a strict worker would ask for its later queues too
        self._setup = Setup(worker, code.routes(tasks), random, monotonic, paced, not thorough, asks)
        self._takers = defaultdict[str, dict[str, Taker]](dict)  # by queue and limit, the next in turn first
        self._dry = defaultdict[str, set[str]](set)  # limits that had nothing in a queue's present round
        self._listing: Iterator[tuple[str, list[str]]] | None = None
        self._list_at = -math.inf

    def scan(self, queues: Sequence[str] | None) -> dict[str, float]:
        """Return the queues with lanes, as the driver names them, to add to a scan's answer."""
        if self.declared:  # else a take does it, so that workers without lanes send nothing
            self._declare()
        owed = self._monotonic() < self._list_at and not self._thorough
        if not owed:
            self._list(queues)
        due = {lanes_of(queue): 0.0 for queue, takers in self._takers.items() if takers}
        if self._listing or (owed and self.declared):
            due[lanes_of("")] = max(0.001, self._list_at - self._monotonic())  # asks for another scan
        return due

    def _declare(self) -> None:
        if not self._is_declared:
            self._is_declared = declarations.declare(self.declared, self._names, using=self._using)

    def _list(self, queues: Sequence[str] | None) -> None:
        began, listing = self._monotonic(), self._listing or lanes.listing(queues, using=self._using)
        self._listing, count = None, 0
        for step, (queue, page) in enumerate(listing, 1):
            self._add((queue, lane) for lane in page)
            count += len(page)
            if (step >= STEPS or count > LANES) and not self._thorough:
                self._listing = listing
                break
        rest = REST * (self._monotonic() - began)
        self._list_at = began + (rest if self.declared or self._listing else max(rest, UNLIMITED_EVERY))

    def _add(self, found: Iterable[tuple[str, str]]) -> None:
        for (queue, limit), group in groupby(sorted(found), lambda each: (each[0], limit_of(each[1]))):
            if limit not in self._takers[queue]:
                self._takers[queue][limit] = Taker(queue, limit, self._setup)
            self._takers[queue][limit].ring.add(lane for _, lane in group)

    def take(self, order: Order, *, now: datetime | None = None) -> Taken:
        """Start jobs from a queue's lanes, limit after limit."""
        self._declare()
        takers, dry, parts = self._takers[order.queue], self._dry[order.queue], list[Taken]()
        for limit in [each for each in takers if each not in dry]:
            room = order.limit - sum(len(part.jobs) for part in parts)
            if not room:
                break
            parts.append(self._take_from(limit, order._replace(limit=room), now))
            if not parts[-1].more:
                dry.add(limit)
        jobs = self._last = [job for part in parts for job in part.jobs]
        lined = tuple(each for part in parts for each in part.lined)
        self._add(lined)
        more = bool(lined or takers.keys() - dry)
        if jobs or lined or not more:
            dry.clear()
        again_in = min([BUSY_EVERY if jobs else math.inf, *(part.again_in for part in parts)])
        strays = any(part.strays for part in parts)
        return Taken(jobs, [], lined=lined, strays=strays, more=more, again_in=again_in)

    def _take_from(self, limit: str, order: Order, now: datetime | None) -> Taken:
        takers = self._takers[order.queue]
        taker = takers[limit]
        taken = taker.take(order, using=self._using, now=now)
        if taker.missing & self.declared.keys():  # somebody has deleted a row
            self._is_declared = False
        if not taker.ring:
            del takers[limit]
        elif taken.jobs:  # else it keeps its turn, because other limits' lanes may wait at the same gate
            takers[limit] = takers.pop(limit)
        return taken

    def handed_back(self, attempts: Collection[AttemptKey]) -> None:
        """Give back the starts of a take that came too late for a worker that stops."""
        gates.give_back((job for job in self._last if job.key in attempts), using=self._using)

    def line_up(self, taken: Taken, order: Order, *, now: datetime | None = None) -> Taken:
        """Return an ordinary claim without the limited jobs that it has brought, which go to their lanes.

        Such a job came after other jobs, or was enqueued before its limit was declared.
        """
        routes, using = self._setup.routes, self._using
        if self.declared and (limited := [job for job in taken.jobs if job.name in routes]):
            homes = [(job, routes.own_lane(job.name, job.payload, job.lane)) for job in limited]
            went = lanes.line_up(homes, worker=self._setup.worker, using=using, now=now)
            taken = taken._replace(
                jobs=[job for job in taken.jobs if job.name not in routes],
                lined=(*taken.lined, *((job.queue, lane) for job, lane in homes)),
                strays=not went,
            )
        self._add(taken.lined)
        # A claim is only as large as the free slots. At that speed a tenant behind a flood would wait long.
        if 2 * len(taken.lined) > order.limit:
            for queue in sorted({queue for queue, _ in taken.lined}):
                moved = lanes.sort_due(queue, routes, without=order.without, using=using, now=now)
                self._add((queue, lane) for lane in moved)
        return taken
