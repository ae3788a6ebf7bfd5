"""Starts the jobs of one limit in one queue, lane after lane.

It reads the gates without a lock, decides, and then takes only the places and paces that are unchanged. An
attempt that has ended never runs again, so a place that was free and is unchanged is still free.
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from datetime import datetime
from itertools import islice

from django_backwave.core.driver.watermarks import FROM_THE_HEAD_CAP, SHARE
from django_backwave.core.limits import Gate, Grant, PlaceRow, Sight, allot
from django_backwave.core.protocol import Place
from django_backwave.store.engines import engine
from django_backwave.store.limits import gates, lanes
from django_backwave.store.orders import Order, Started, Taken
from django_backwave.store.unreadable import past_unreadable

#: The most lanes that one take looks at.
WIDTH = 100

#: After so many takes in a row that lost a place to another worker, the next waits this many seconds.
RACES, AFTER_RACES = 3, 0.025

#: Seconds from which a start is so slow that the next ones skip what it has passed.
SLOW = 0.02


class Ring:
    """One worker's order of the lanes: the one that has waited longest comes first."""

    def __init__(
        self, limit: str, *, random: Callable[[], float], monotonic: Callable[[], float], paced: bool = True
    ) -> None:
        self._limit, self._random, self._monotonic, self._paced = limit, random, monotonic, paced
        self._lanes = OrderedDict[str, None]()
        self._each = False
        self._passed = 0  # lanes that were looked at since the slots were last filled
        self._races = 0
        self._past: dict[str, tuple[Place, float]] = {}  # as in ``Watermarks``, each with its end
        self.is_unknown = False  # its limit has no row

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def add(self, found: Iterable[str]) -> None:
        """Take up lanes. Workers order new ones differently, so that they rarely meet."""
        for lane in sorted(sorted(set(found) - self._lanes.keys()), key=lambda _: self._random()):
            self._lanes[lane] = None

    @past_unreadable
    def take(self, order: Order, *, worker: str, using: str, now: datetime | None = None) -> Taken:
        """Start up to ``order.limit`` jobs."""
        window = list(islice(self._lanes, WIDTH if self._passed else min(WIDTH, 2 * order.limit)))
        sight = engine(using).read_gates([self._limit, *(window if self._each else ())], using, now)
        self.is_unknown = self._limit not in sight.rows
        if self.is_unknown:
            return Taken([], [])
        if bool(sight.rows[self._limit].each) != self._each:  # MySQL takes any small number
            self._each = not self._each
            return self.take(order, worker=worker, using=using, now=now)
        found, whole = sight.gates(window, paced=self._paced), len(window) == len(self._lanes)
        turns = allot(found, order.limit, rounds=order.limit if whole else 1)
        paused = [
            lane
            for lane in dict.fromkeys(turns)
            if order.without and lanes.evict_paused(order, lane, using=using)
        ]
        grants = self._grants([lane for lane in turns if lane not in paused], found, sight, using)
        started = self._start(order, grants, worker=worker, using=using, now=now)
        jobs = [job._replace(may_wait=False, fence=grant.fence) for grant, job in started if job]
        # Lanes behind one shut gate keep their order, or the one that comes next would lose its turn.
        shut = [lane for lane in window if self._each and not found[lane].room(1)]
        self._rotate([*shut, *paused], started)
        self._races = self._races + 1 if len(started) < len(grants) else 0
        self._passed += len(window)
        goes_on = self._passed < len(self._lanes) and bool(turns or self._each) and len(jobs) < order.limit
        self._passed *= goes_on
        waits = [gate.opens_in for gate in found.values() if gate.opens_in]
        waits += [1 / grant.gate.numbers.rate for grant in grants if grant.gate.numbers.rate]
        return Taken(
            jobs,
            [],
            more=goes_on or bool(paused) or len(jobs) < len(started) or 0 < self._races <= RACES,
            again_in=min(AFTER_RACES * self._races or math.inf, *waits, math.inf),
        )

    def _grants(self, turns: list[str], found: dict[str, Gate], sight: Sight, using: str) -> list[Grant]:
        """Choose a place for each turn, and insert the rows that don't exist yet."""
        places, new = dict[Gate, list[PlaceRow]](), list[PlaceRow]()
        for gate, wanted in Counter(found[lane] for lane in turns).items():
            free, more = gate.free_places(wanted)
            places[gate] = sorted(free + more, key=lambda _: self._random())
            new += more
        paces = {gate.row.key for gate in places if gate.numbers.rate} - sight.rows.keys()
        gates.add(paces, new, sight.at, using=using)
        return [
            Grant(
                lane, found[lane], None if found[lane].numbers.at_once is None else places[found[lane]].pop()
            )
            for lane in turns
        ]

    def _start(
        self, order: Order, grants: list[Grant], *, worker: str, using: str, now: datetime | None
    ) -> Started:
        if not grants:
            return []
        began = self._monotonic()
        self._past = {lane: hint for lane, hint in self._past.items() if began < hint[1]}
        past = {each.lane: self._past[each.lane][0] for each in grants if each.lane in self._past}
        started = engine(using).start(order, grants, past, worker=worker, using=using, now=now)
        took = self._monotonic() - began
        for grant, job in started:
            if job and (took >= SLOW or grant.lane in past):
                until = (
                    self._past[grant.lane][1]
                    if grant.lane in past
                    else began + min(SHARE * took, FROM_THE_HEAD_CAP)
                )
                self._past[grant.lane] = Place(job.priority, job.due_at, job.job_id), until
        return started

    def _rotate(self, passed: list[str], started: Started) -> None:
        """Put lanes that had their turn at the end, and forget the empty ones."""
        for lane in (*passed, *(grant.lane for grant, _ in started)):
            self._lanes.move_to_end(lane)
        for lane in {grant.lane for grant, job in started if job is None}:
            if self._past.pop(lane, None) is None:  # a hint may have hidden jobs
                del self._lanes[lane]
