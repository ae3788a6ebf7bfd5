"""The worker's side of limits: declares them, finds lanes with jobs, and claims from each limit in turn.

This module needs no thread, so ``run_jobs()`` and the simulator use it too.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import groupby

from django_backwave.client import lanes as code
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.driver.dispatch import lanes_name_for
from django_backwave.core.limits import limit_of
from django_backwave.core.work import AttemptKey, Claimed
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.limits import declarations, gates, lanes
from django_backwave.store.limits.claim import ClaimerSetup, LimitClaimer
from django_backwave.worker import clock

#: A scan stops listing lanes after this many statements or lanes. The next scan continues the listing.
MAX_LISTING_STATEMENTS = 50
MAX_LISTED_LANES = 10_000

#: The next listing starts after this multiple of the time that the last one took.
LISTING_PAUSE_FACTOR = 10

#: The time between two listings while limited jobs are starting.
BUSY_LISTING_SECONDS = 0.5

#: The time between two listings if the code declares no limit.
NO_LIMITS_LISTING_SECONDS = 5.0


class Lanes:
    """Tracks the lanes that probably have due jobs. Scans add lanes, and claims remove the empty ones."""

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
        """``thorough``: never postpone a listing or a lane, because the caller exits if it finds nothing."""
        tasks = list(tasks)
        self.declared = code.collect_limit_rules(tasks)
        self._names = {name for task in tasks for name in (task.job_name, *task.aliases)}
        self._is_declared = False
        self._last_claimed: list[Claimed] = []
        self._using, self._thorough, self._monotonic = using, thorough, monotonic
        self._setup = ClaimerSetup(
            worker,
            code.build_routes(tasks),
            random,
            monotonic,
            paced,
            long_rests=not thorough,
            asks_for_turns=not (thorough or strict),  # a strict worker would ask for its later queues too
        )
        # By queue and limit. The limit whose turn is next comes first.
        self._claimers = defaultdict[str, dict[str, LimitClaimer]](dict)
        # By queue: the limits that have nothing more to start in this round.
        self._exhausted = defaultdict[str, set[str]](set)
        self._listing: Iterator[tuple[str, list[str]]] | None = None
        self._list_at = -math.inf

    def scan(self, queues: Sequence[str] | None, *, may_have_lanes: bool = True) -> dict[str, float]:
        """Return entries for ``Scanned.due``: ``lanes_name_for(queue)`` for each queue that has lanes."""
        if self.declared:  # otherwise leave it to ``claim()``, so a worker without lanes makes no query
            self._declare_limits()
        too_soon = self._monotonic() < self._list_at and not self._thorough
        if not too_soon and (may_have_lanes or self._listing):
            self._list_lanes(queues)
        due = {lanes_name_for(queue): 0.0 for queue, claimers in self._claimers.items() if claimers}
        if self._listing or (too_soon and self.declared):
            # No queue has the empty name. This entry only makes the driver scan again at that time.
            due[lanes_name_for("")] = max(0.001, self._list_at - self._monotonic())
        return due

    def _declare_limits(self) -> None:
        if not self._is_declared:
            self._is_declared = declarations.declare_limits(self.declared, self._names, using=self._using)

    def _list_lanes(self, queues: Sequence[str] | None) -> None:
        began, listing = self._monotonic(), self._listing or lanes.iter_queue_lanes(queues, using=self._using)
        self._listing, count = None, 0
        for step, (queue, page) in enumerate(listing, 1):
            self._add_lanes((queue, lane) for lane in page)
            count += len(page)
            if (step >= MAX_LISTING_STATEMENTS or count > MAX_LISTED_LANES) and not self._thorough:
                self._listing = listing
                break
        rest = LISTING_PAUSE_FACTOR * (self._monotonic() - began)
        self._list_at = began + (
            rest if self.declared or self._listing else max(rest, NO_LIMITS_LISTING_SECONDS)
        )

    def add_notified_lane(self, queue: str, lane: str) -> None:
        """Add a lane that a notification has named, so that the next claim needs no listing to find it."""
        self._add_lanes([(queue, lane)])
        self._exhausted[queue].discard(limit_of(lane))

    def _add_lanes(self, found: Iterable[tuple[str, str]]) -> None:
        for (queue, limit), group in groupby(sorted(found), lambda each: (each[0], limit_of(each[1]))):
            if limit not in self._claimers[queue]:
                self._claimers[queue][limit] = LimitClaimer(queue, limit, self._setup)
            self._claimers[queue][limit].rotation.add(lane for _, lane in group)

    def claim(self, request: ClaimRequest, *, now: datetime | None = None) -> ClaimResult:
        """Claim jobs from a queue's lanes, one limit after the other."""
        self._declare_limits()
        claimers = self._claimers[request.queue]
        exhausted = self._exhausted[request.queue]
        parts: list[ClaimResult] = []
        for limit in [each for each in claimers if each not in exhausted]:
            room = request.limit - sum(len(part.jobs) for part in parts)
            if not room:
                break
            parts.append(self._claim_under_limit(limit, request._replace(limit=room), now))
            if not parts[-1].more:
                exhausted.add(limit)
        jobs = self._last_claimed = [job for part in parts for job in part.jobs]
        moved_to_lanes = tuple(each for part in parts for each in part.moved_to_lanes)
        self._add_lanes(moved_to_lanes)
        more = bool(moved_to_lanes or claimers.keys() - exhausted)
        if jobs or moved_to_lanes or not more:
            exhausted.clear()
        again_in = min([BUSY_LISTING_SECONDS if jobs else math.inf, *(part.again_in for part in parts)])
        needs_release = any(part.needs_release for part in parts)
        return ClaimResult(
            jobs, [], moved_to_lanes=moved_to_lanes, needs_release=needs_release, more=more, again_in=again_in
        )

    def _claim_under_limit(self, limit: str, request: ClaimRequest, now: datetime | None) -> ClaimResult:
        claimers = self._claimers[request.queue]
        claimer = claimers[limit]
        result = claimer.claim(request, using=self._using, now=now)
        if claimer.missing & self.declared.keys():  # a declared limit's row was deleted, so declare it again
            self._is_declared = False
        if not claimer.rotation:
            del claimers[limit]
        elif result.jobs:
            # Move the limit to the end of the line. A limit that started nothing keeps its turn, because
            # other limits' lanes may wait at the same gate.
            claimers[limit] = claimers.pop(limit)
        return result

    def refund_starts(self, attempts: Collection[AttemptKey]) -> None:
        """Refund the rate limits for jobs of the last claim that were handed back without running."""
        gates.refund_starts((job for job in self._last_claimed if job.key in attempts), using=self._using)

    def move_to_lanes(
        self, result: ClaimResult, request: ClaimRequest, *, now: datetime | None = None
    ) -> ClaimResult:
        """Move the limited jobs of an ordinary claim to their lanes, and return the result without them.

        Such a job had waited for parents, or was enqueued before its limit was declared.
        """
        routes, using = self._setup.routes, self._using
        if self.declared and (limited := [job for job in result.jobs if job.name in routes]):
            own_lanes = [(job, routes.own_lane(job.name, job.payload, job.lane)) for job in limited]
            went = lanes.move_to_lanes(own_lanes, worker=self._setup.worker, using=using, now=now)
            result = result._replace(
                jobs=[job for job in result.jobs if job.name not in routes],
                moved_to_lanes=(*result.moved_to_lanes, *((job.queue, lane) for job, lane in own_lanes)),
                needs_release=not went,
            )
        self._add_lanes(result.moved_to_lanes)
        # A claim moves only as many jobs as it asks for, so a tenant behind another's large backlog would
        # wait a long time. If most of this claim went to lanes, move the remaining due jobs in bulk.
        if 2 * len(result.moved_to_lanes) > request.limit:
            for queue in sorted({queue for queue, _ in result.moved_to_lanes}):
                moved = lanes.sort_due_into_lanes(
                    queue, routes, skip_names=request.skip_names, using=using, now=now
                )
                self._add_lanes((queue, lane) for lane in moved)
        return result
