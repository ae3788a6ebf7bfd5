"""Starts the jobs of one limit's lanes in one queue. ``LimitClaimer.claim`` has the steps.

A claim reads the gates without a lock and decides what to start. It then starts a job only if the job's
places and paces are unchanged. An ended attempt never runs again, so an unchanged free place is still free.

Until a job is started, the claim only guesses which gates that job needs. The guess is checked after the
start, and a job that passed the wrong gates is returned without running. This check enforces the limits.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import NamedTuple

from django_backwave.core.gate_rotation import TurnTaker
from django_backwave.core.lane_rotation import LaneHints, LaneRotation
from django_backwave.core.limit_routes import LimitRoutes, Route
from django_backwave.core.limits import Gate, Grant, PlaceRow, allot_slots, limit_of, tenant_of
from django_backwave.core.work import Claimed
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult, StartedGrants
from django_backwave.store.common.pending_jobs import jobs_in_lane
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.engines import get_engine
from django_backwave.store.limits import gates, lanes

#: After this many consecutive claims that lost a place to another worker, the round ends.
MAX_LOST_RACES = 3

#: The wait before the next claim, for each consecutive claim that lost a place.
RACE_BACKOFF_SECONDS = 0.025

#: The gates that the next job of each lane must pass.
type Gates = Mapping[str, Sequence[Gate]]


class ClaimerSetup(NamedTuple):
    """What the claimers of one worker share."""

    worker: str
    routes: LimitRoutes
    random: Callable[[], float]
    monotonic: Callable[[], float]
    paced: bool  # whether paces apply; False in ``run_jobs()`` when no time passes
    long_rests: bool  # lanes may rest beyond a round
    asks_for_turns: bool  # a queue that waits at a shared gate asks other workers for the turn


class _ClaimContext(NamedTuple):
    """One claim's arguments, and the lanes to which it has moved jobs."""

    request: ClaimRequest
    using: str
    now: datetime | None
    moved: list[str]


class LimitClaimer:
    """Serves the lanes of one limit in one queue, in turn."""

    def __init__(self, queue: str, limit: str, setup: ClaimerSetup) -> None:
        self._setup = setup
        self.rotation = LaneRotation(setup.random, setup.monotonic, long_rests=setup.long_rests)
        self._hints = LaneHints()
        self._turns = TurnTaker(f"{limit}/{queue}", asks_for_turns=setup.asks_for_turns)
        self._expect_usual = True  # the last claim started jobs, and saw only open gates and usual routes
        self._lost_races = 0  # consecutive claims that lost a grant to another worker
        self.missing = set[str]()  # the limits that had no row at the last read

    @quarantining_unreadable
    def claim(self, request: ClaimRequest, *, using: str, now: datetime | None = None) -> ClaimResult:
        """Start up to ``request.limit`` jobs."""
        claim = _ClaimContext(request, using, now, [])
        self._hints.expire(self._setup.monotonic())
        usual = {
            lane: self._setup.routes.usual_route(lane) for lane in self.rotation.next_lanes(request.limit)
        }
        routes, found = self._routes_and_gates(usual, claim)
        unusual = {lane for lane in found if routes[lane] != usual[lane]}
        was_open = _are_all_open(found)

        grants = self._make_grants(self._allot_starts(found, unusual, claim), found, claim)
        self._write_turns(grants, found, claim)
        started = self._start_jobs(grants, claim)
        jobs, wrong = self._verify_routes(started, routes)
        went_back = self._return_misrouted(wrong, claim)

        self._rotate_lanes(grants, started)
        self._rest_shut_lanes(found)
        self._expect_usual = was_open and bool(jobs) and not unusual and not wrong
        self.rotation.in_round = len(jobs) < request.limit and self._may_find_more(found)
        moved_to_lanes = tuple((request.queue, lane) for lane in claim.moved)
        more, again_in = self.rotation.in_round, self._seconds_until_next_claim(found)
        return ClaimResult(
            jobs, [], moved_to_lanes=moved_to_lanes, needs_release=not went_back, more=more, again_in=again_in
        )

    # Finding the gates.

    def _routes_and_gates(
        self, usual: Mapping[str, Route | None], claim: _ClaimContext
    ) -> tuple[dict[str, Route], Gates]:
        """Return the lanes' routes and gates.

        While ``_expect_usual`` holds and all gates are open, each lane is assumed to have its ``usual``
        route. That saves reading the lanes' first jobs.
        """
        window, routes = list(usual), {lane: route for lane, route in usual.items() if route}
        if self._expect_usual and len(routes) == len(window):
            found = self._read_gates(routes, claim)
            if len(found) == len(window) and _are_all_open(found):
                return routes, found
        routes = self._read_routes(window, claim)
        found = self._read_gates(routes, claim)
        for lane in routes:
            if lane not in found:
                self.rotation.rest(lane)
        return routes, found

    def _read_routes(self, window: list[str], claim: _ClaimContext) -> dict[str, Route]:
        """Return the route of each lane's first job. Drop empty lanes, and split lanes that mix tenants."""
        if not window:
            return {}
        heads = get_engine(claim.using).read_heads(
            claim.request.queue, window, self._hints.positions_for(window), using=claim.using, now=claim.now
        )
        names, code, routes = {head.lane: head.name for head in heads}, self._setup.routes, {}
        for lane in window:
            if lane not in names:
                self._handle_empty_lane(lane)
            elif not (code.has_other_tenants(names[lane], lane) and self._split_lane(lane, claim)):
                routes[lane] = code.route_for_name(names[lane], lane)
        return routes

    def _read_gates(self, routes: Mapping[str, Route], claim: _ClaimContext) -> Gates:
        """Return the gates of the lanes whose limits all have rows."""
        if not routes:
            return {}
        names = set(chain.from_iterable(routes.values()))
        limits = set(map(limit_of, names))
        snapshot = get_engine(claim.using).read_gates(sorted(names | limits), claim.using, claim.now)
        self.missing = limits - snapshot.rows.keys()
        known = snapshot.gates(names, paced=self._setup.paced)
        self._turns.apply_reservations(known.values())
        return {
            lane: [known[name] for name in route]
            for lane, route in routes.items()
            if all(name in known for name in route)
        }

    # Deciding which lanes may start a job.

    def _allot_starts(self, found: Gates, unusual: set[str], claim: _ClaimContext) -> list[str]:
        """Return a lane for each start that the slots and the gates allow."""
        # A lane gets only one start if other lanes have not been read yet, or if its first job has an unusual
        # route, which says nothing about the route of its second.
        once = found if len(found) < self.rotation.awake_count else unusual
        turns = allot_slots(found, claim.request.limit, once=once)
        if not claim.request.skip_names:
            return turns
        for lane in dict.fromkeys(turns):
            if lanes.is_for_other_workers(claim.request, lane, using=claim.using):
                self.rotation.rest(lane)
            elif lanes.evict_paused(claim.request, lane, using=claim.using):
                self.rotation.mark_served(lane)
            else:
                continue
            turns = [each for each in turns if each != lane]
        return turns

    def _make_grants(self, turns: list[str], found: Gates, claim: _ClaimContext) -> list[Grant]:
        """Choose the places for each start, and insert the rows that don't exist yet."""
        places, new = dict[Gate, list[PlaceRow]](), list[PlaceRow]()
        for gate, wanted in Counter(gate for lane in turns for gate in found[lane]).items():
            free, more = gate.free_places(wanted)
            places[gate] = sorted(free + more, key=lambda _: self._setup.random())
            new += more
        paces = [gate.row for gate in places if gate.rate and not gate.has_row]
        gates.insert_missing_rows(paces, new, using=claim.using)
        return [
            Grant.for_places(
                lane, found[lane], [places[gate].pop() for gate in found[lane] if gate.numbers.at_once]
            )
            for lane in turns
        ]

    def _write_turns(self, grants: list[Grant], found: Gates, claim: _ClaimContext) -> None:
        """Write whose turn it is at shared gates. Do so before the start, so that no claimed job waits."""
        starts = Counter(gate for grant in grants for gate in grant.gates)
        for gate, turn in [*self._turns.turns_taken(starts), *self._turns.turns_to_request(found.values())]:
            gates.write_turn(gate.row, turn, using=claim.using)

    # Starting jobs, and checking their routes.

    def _start_jobs(self, grants: list[Grant], claim: _ClaimContext) -> StartedGrants:
        if not grants:
            return []
        start_after, began = self._hints.positions_for(each.lane for each in grants), self._setup.monotonic()
        started = get_engine(claim.using).start(
            claim.request, grants, start_after, worker=self._setup.worker, using=claim.using, now=claim.now
        )
        took = self._setup.monotonic() - began
        for grant, job in started:
            if job:
                self._hints.record_start(grant.lane, job, began=began, took=took)
                for gate in grant.gates:
                    gate.count_start()
        return started

    def _verify_routes(
        self, started: StartedGrants, routes: Mapping[str, Route]
    ) -> tuple[list[Claimed], list[Claimed]]:
        """Split the started jobs into those that passed the right gates and those that did not."""
        jobs, wrong, code = list[Claimed](), list[Claimed](), self._setup.routes
        for grant, job in started:
            if job is None:
                continue
            paces = tuple((gate.row.key, gate.row.next_takes) for gate in grant.paces)
            spacing = min((1 / gate.rate for gate in grant.paces), default=None)
            closes = grant.gates[0].row.key if code.may_close_limit(job.name) else None
            target = jobs if code.route_for_job(job) == routes[grant.lane] else wrong
            target.append(
                job._replace(
                    may_prefetch=False,
                    fencing_number=grant.fencing_number,
                    gate=closes,
                    paces=paces,
                    spacing=spacing,
                )
            )
        return jobs, wrong

    def _return_misrouted(self, wrong: list[Claimed], claim: _ClaimContext) -> bool:
        """Move jobs that passed the wrong gates to their own lanes; return whether all were moved."""
        if not wrong:
            return True
        code = self._setup.routes
        own_lanes = [(job, code.own_lane(job.name, job.payload, job.lane)) for job in wrong]
        claim.moved.extend(lane for _, lane in own_lanes)
        all_moved = lanes.move_to_lanes(
            own_lanes, worker=self._setup.worker, using=claim.using, now=claim.now
        )
        gates.refund_starts(wrong, using=claim.using)
        mixed = {
            job.lane
            for job in wrong
            if job.lane and tenant_of(code.route_for_job(job)[0]) != tenant_of(job.lane)
        }
        for lane in sorted(mixed):
            self._split_lane(lane, claim)
        return all_moved

    def _split_lane(self, lane: str, claim: _ClaimContext) -> bool:
        """Move a lane's first jobs to the lanes of their tenants, and return whether any were moved."""
        moved = lanes.sort_into_lanes(
            jobs_in_lane(claim.request.queue, lane, claim.using), self._setup.routes, using=claim.using
        )
        claim.moved.extend(moved)
        self.rotation.mark_served(lane)
        return bool(moved)

    # Updating the rotation for the next claim.

    def _rotate_lanes(self, grants: list[Grant], started: StartedGrants) -> None:
        """Put the lanes that had their turn at the end, and forget the empty ones."""
        self._lost_races = self._lost_races + 1 if len(started) < len(grants) else 0
        # A lane that loses a race keeps its turn. A lane that keeps losing has a locked row, and goes last.
        for grant in grants if self._lost_races > MAX_LOST_RACES else (grant for grant, _ in started):
            self.rotation.mark_served(grant.lane)
        for lane in dict.fromkeys(grant.lane for grant, job in started if job is None):
            self._handle_empty_lane(lane)

    def _handle_empty_lane(self, lane: str) -> None:
        if not self._hints.drop(lane):  # a lane with a hint stays, because the hint may have hidden jobs
            self.rotation.forget(lane)

    def _rest_shut_lanes(self, found: Gates) -> None:
        """Rest the lanes whose tenant's gate is shut. Lanes that wait at a shared gate keep their order."""
        for lane, lane_gates in found.items():
            if shut := [gate for gate in lane_gates if not gate.shared and not gate.room(1)]:
                self.rotation.rest(lane, max(gate.opens_in for gate in shut))

    def _may_find_more(self, found: Gates) -> bool:
        """Whether to claim again immediately. Each claim rests, drops or serves lanes, so rounds do end."""
        all_wait = any(gate.shared and not gate.room(1) for gate in _all_gates(found))
        return bool(self.rotation.awake_count) and not all_wait and self._lost_races <= MAX_LOST_RACES

    def _seconds_until_next_claim(self, found: Gates) -> float:
        """Return the seconds after which a claim may find something, even if no job ends."""
        opens_in = (max(gate.opens_in for gate in lane_gates) for lane_gates in found.values())
        waits = (*opens_in, RACE_BACKOFF_SECONDS * self._lost_races, self._turns.again_in)
        return min(self.rotation.opens_in, *(seconds or math.inf for seconds in waits))


def _all_gates(found: Gates) -> set[Gate]:
    return set(chain.from_iterable(found.values()))


def _are_all_open(found: Gates) -> bool:
    return all(gate.room(1) for gate in _all_gates(found))
