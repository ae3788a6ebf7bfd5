"""Starts the jobs of one limit's lanes in one queue. ``LimitClaimer.claim`` has the steps.

A claim reads the gates without a lock and decides what to start. It then starts a job only if the rows of its
places and rate limits are unchanged. An ended attempt never runs again, so an unchanged free place is free.

Until a job is started, the claim only guesses which gates that job needs. The guess is checked after the
start, and a job that passed the wrong gates is returned without running. This check enforces the limits.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import NamedTuple

from django_backwave.core.limiting.gate_rotation import SharedLimitTurns
from django_backwave.core.limiting.lane_rotation import LaneRotation, LaneWatermarks
from django_backwave.core.limiting.limit_routes import LimitRoutes, Route
from django_backwave.core.limiting.limits import Gate, PlaceRow, StartGrant, allot_slots, limit_of, tenant_of
from django_backwave.core.work import Claimed
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult, GrantsWithJobs
from django_backwave.store.common.pending_jobs import jobs_in_lane
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.engines import get_engine
from django_backwave.store.limits import gates, lanes

#: After this many consecutive claims in which another worker took a limit's capacity first, the worker stops
#: retrying immediately.
MAX_LOST_RACES = 3

#: The wait before the next claim grows by this much each time another worker takes a limit's capacity first.
RACE_BACKOFF_SECONDS = 0.025

#: Maps each lane to the gates that its next job must pass, one for each of the job's limits.
type GatesByLane = Mapping[str, Sequence[Gate]]


class ClaimerSetup(NamedTuple):
    """The settings that all ``LimitClaimer`` objects of one worker share."""

    worker: str
    routes: LimitRoutes
    random: Callable[[], float]
    monotonic: Callable[[], float]
    paced: bool  # whether rate limits apply; False in ``run_jobs()`` when no time passes
    long_rests: bool  # whether a blocked lane may be skipped for longer than one series of claims
    asks_for_turns: bool  # whether a queue reserves a start at a limit that other queues keep full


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
        self._watermarks = LaneWatermarks()
        self._turns = SharedLimitTurns(f"{limit}/{queue}", asks_for_turns=setup.asks_for_turns)
        # True if the last claim started jobs, met no full limit, and every job had its lane's usual limits.
        self._expect_usual = True
        self._lost_races = 0  # consecutive claims in which another worker took a limit's capacity first
        self.missing = set[str]()  # the limits that had no row at the last read

    @quarantining_unreadable
    def claim(self, request: ClaimRequest, *, using: str, now: datetime | None = None) -> ClaimResult:
        """Start up to ``request.limit`` jobs."""
        context = _ClaimContext(request, using, now, [])
        self._watermarks.expire(self._setup.monotonic())
        usual_routes = {
            lane: self._setup.routes.usual_route(lane) for lane in self.rotation.next_lanes(request.limit)
        }
        routes, gates_by_lane = self._find_limits_for_lanes(usual_routes, context)
        unusual = {lane for lane in gates_by_lane if routes[lane] != usual_routes[lane]}
        was_open = _all_gates_allow_start(gates_by_lane)

        grants = self._build_start_grants(
            self._allot_starts(gates_by_lane, unusual, context), gates_by_lane, context
        )
        self._write_queue_turns(grants, gates_by_lane, context)
        started = self._start_jobs(grants, context)
        jobs, misrouted = self._verify_routes(started, routes)
        all_moved = self._move_to_correct_lanes(misrouted, context)

        self._rotate_lanes(grants, started)
        self._skip_blocked_lanes(gates_by_lane)
        self._expect_usual = was_open and bool(jobs) and not unusual and not misrouted
        self.rotation.in_round = len(jobs) < request.limit and self._should_claim_again(gates_by_lane)
        moved_to_lanes = tuple((request.queue, lane) for lane in context.moved)
        more, again_in = self.rotation.in_round, self._seconds_until_next_claim(gates_by_lane)
        return ClaimResult(
            jobs, [], moved_to_lanes=moved_to_lanes, needs_release=not all_moved, more=more, again_in=again_in
        )

    # Finding the gates.

    def _find_limits_for_lanes(
        self, usual_routes: Mapping[str, Route | None], context: _ClaimContext
    ) -> tuple[dict[str, Route], GatesByLane]:
        """Return the limits that each lane's next job must pass: by name (routes), and as ``Gate`` objects.

        If the last claim met nothing unusual and no limit is full, each lane is assumed to have its
        ``usual_routes``. That saves the query for the lanes' first jobs.
        """
        lane_names, routes = (
            list(usual_routes),
            {lane: route for lane, route in usual_routes.items() if route},
        )
        if self._expect_usual and len(routes) == len(lane_names):
            gates_by_lane = self._read_gates(routes, context)
            if len(gates_by_lane) == len(lane_names) and _all_gates_allow_start(gates_by_lane):
                return routes, gates_by_lane
        routes = self._read_first_jobs_limits(lane_names, context)
        gates_by_lane = self._read_gates(routes, context)
        for lane in routes:
            if lane not in gates_by_lane:
                self.rotation.skip_lane(lane)
        return routes, gates_by_lane

    def _read_first_jobs_limits(self, lane_names: list[str], context: _ClaimContext) -> dict[str, Route]:
        """Read each lane's first job, and return the limits that it must pass.

        Empty lanes are dropped from the rotation, and lanes that hold several tenants' jobs are split.
        """
        if not lane_names:
            return {}
        heads = get_engine(context.using).read_lane_heads(
            context.request.queue,
            lane_names,
            self._watermarks.positions_for(lane_names),
            using=context.using,
            now=context.now,
        )
        names, declared, routes = {head.lane: head.name for head in heads}, self._setup.routes, {}
        for lane in lane_names:
            if lane not in names:
                self._handle_empty_lane(lane)
            elif not (
                declared.lane_may_mix_tenants(names[lane], lane) and self._split_lane_by_tenant(lane, context)
            ):
                routes[lane] = declared.route_for_name(names[lane], lane)
        return routes

    def _read_gates(self, routes: Mapping[str, Route], context: _ClaimContext) -> GatesByLane:
        """Read the current state of each lane's limits. Leave out lanes with a limit that has no row yet."""
        if not routes:
            return {}
        names = set(chain.from_iterable(routes.values()))
        limits = set(map(limit_of, names))
        snapshot = get_engine(context.using).read_gates(sorted(names | limits), context.using, context.now)
        self.missing = limits - snapshot.rows.keys()
        known = snapshot.gates(names, paced=self._setup.paced)
        self._turns.apply_reservations(known.values())
        return {
            lane: [known[name] for name in route]
            for lane, route in routes.items()
            if all(name in known for name in route)
        }

    # Deciding which lanes may start a job.

    def _allot_starts(
        self, gates_by_lane: GatesByLane, unusual: set[str], context: _ClaimContext
    ) -> list[str]:
        """Share the free slots among the lanes, as far as their limits allow; return one lane per start."""
        # A lane gets only one start if other lanes have not been read yet. The same goes for a lane whose
        # first job has unusual limits, because its second job may have different ones.
        once = gates_by_lane if len(gates_by_lane) < self.rotation.active_count else unusual
        planned_lanes = allot_slots(gates_by_lane, context.request.limit, once=once)
        if not context.request.skip_names:
            return planned_lanes
        for lane in dict.fromkeys(planned_lanes):
            if lanes.has_only_unrunnable_jobs(context.request, lane, using=context.using):
                self.rotation.skip_lane(lane)
            elif lanes.evict_paused(context.request, lane, using=context.using):
                self.rotation.mark_served(lane)
            else:
                continue
            planned_lanes = [each for each in planned_lanes if each != lane]
        return planned_lanes

    def _build_start_grants(
        self, planned_lanes: list[str], gates_by_lane: GatesByLane, context: _ClaimContext
    ) -> list[StartGrant]:
        """Return a grant for each planned start, and insert the limit and place rows that are missing."""
        places, new_places = dict[Gate, list[PlaceRow]](), list[PlaceRow]()
        for gate, wanted in Counter(gate for lane in planned_lanes for gate in gates_by_lane[lane]).items():
            free, more = gate.free_places(wanted)
            places[gate] = sorted(free + more, key=lambda _: self._setup.random())
            new_places += more
        new_limit_rows = [gate.row for gate in places if gate.rate and not gate.has_row]
        gates.insert_missing_rows(new_limit_rows, new_places, using=context.using)
        return [
            StartGrant.for_places(
                lane,
                gates_by_lane[lane],
                [places[gate].pop() for gate in gates_by_lane[lane] if gate.numbers.at_once],
            )
            for lane in planned_lanes
        ]

    def _write_queue_turns(
        self, grants: list[StartGrant], gates_by_lane: GatesByLane, context: _ClaimContext
    ) -> None:
        """Write which queue has the turn at limits that several queues share.

        This happens before the jobs are claimed, so that no claimed job has to wait for these writes.
        """
        starts = Counter(gate for grant in grants for gate in grant.gates)
        for gate, turn in [
            *self._turns.turns_to_record(starts),
            *self._turns.turns_to_request(gates_by_lane.values()),
        ]:
            gates.write_turn(gate.row, turn, using=context.using)

    # Starting jobs, and checking that they have passed the right limits.

    def _start_jobs(self, grants: list[StartGrant], context: _ClaimContext) -> GrantsWithJobs:
        if not grants:
            return []
        start_after, began = (
            self._watermarks.positions_for(each.lane for each in grants),
            self._setup.monotonic(),
        )
        started = get_engine(context.using).lease_from_lanes(
            context.request,
            grants,
            start_after,
            worker=self._setup.worker,
            using=context.using,
            now=context.now,
        )
        took = self._setup.monotonic() - began
        for grant, job in started:
            if job:
                self._watermarks.record_start(grant.lane, job, began=began, took=took)
                for gate in grant.gates:
                    gate.count_start()
        return started

    def _verify_routes(
        self, started: GrantsWithJobs, routes: Mapping[str, Route]
    ) -> tuple[list[Claimed], list[Claimed]]:
        """Split the claimed jobs into those that passed the limits that their code declares, and the rest."""
        jobs, misrouted, declared = list[Claimed](), list[Claimed](), self._setup.routes
        for grant, job in started:
            if job is None:
                continue
            paces = tuple((gate.row.key, gate.row.next_version) for gate in grant.paces)
            spacing = min((1 / gate.rate for gate in grant.paces), default=None)
            closes = grant.gates[0].row.key if declared.may_close_limit(job.name) else None
            target = jobs if declared.route_for_job(job) == routes[grant.lane] else misrouted
            target.append(
                job._replace(
                    may_prefetch=False,
                    fencing_number=grant.fencing_number,
                    gate=closes,
                    paces=paces,
                    spacing=spacing,
                )
            )
        return jobs, misrouted

    def _move_to_correct_lanes(self, misrouted: list[Claimed], context: _ClaimContext) -> bool:
        """Move jobs claimed under the wrong limits to their correct lanes; return whether all moved."""
        if not misrouted:
            return True
        declared = self._setup.routes
        correct_lanes = [(job, declared.lane_for_job(job.name, job.payload, job.lane)) for job in misrouted]
        context.moved.extend(lane for _, lane in correct_lanes)
        all_moved = lanes.move_to_lanes(
            correct_lanes, worker=self._setup.worker, using=context.using, now=context.now
        )
        gates.refund_starts(misrouted, using=context.using)
        mixed = {
            job.lane
            for job in misrouted
            if job.lane and tenant_of(declared.route_for_job(job)[0]) != tenant_of(job.lane)
        }
        for lane in sorted(mixed):
            self._split_lane_by_tenant(lane, context)
        return all_moved

    def _split_lane_by_tenant(self, lane: str, context: _ClaimContext) -> bool:
        """Move a lane's first jobs to the lanes of their tenants, and return whether any were moved."""
        moved = lanes.sort_into_lanes(
            jobs_in_lane(context.request.queue, lane, context.using), self._setup.routes, using=context.using
        )
        context.moved.extend(moved)
        self.rotation.mark_served(lane)
        return bool(moved)

    # Updating the rotation for the next claim.

    def _rotate_lanes(self, grants: list[StartGrant], started: GrantsWithJobs) -> None:
        """Move the lanes that have been served to the end of the rotation, and drop the empty ones."""
        self._lost_races = self._lost_races + 1 if len(started) < len(grants) else 0
        # If another worker was faster, the lane keeps its position and is tried again. But repeated losses
        # suggest a locked row, so then the lane moves to the end too.
        for grant in grants if self._lost_races > MAX_LOST_RACES else (grant for grant, _ in started):
            self.rotation.mark_served(grant.lane)
        for lane in dict.fromkeys(grant.lane for grant, job in started if job is None):
            self._handle_empty_lane(lane)

    def _handle_empty_lane(self, lane: str) -> None:
        # A lane read from a remembered position may have jobs before it, so then forget only the position.
        if not self._watermarks.drop(lane):
            self.rotation.drop_empty_lane(lane)

    def _skip_blocked_lanes(self, gates_by_lane: GatesByLane) -> None:
        """Skip for a while the lanes whose own tenant has reached a limit.

        Lanes that wait for a limit shared by all tenants are not skipped, so they keep their order.
        """
        for lane, lane_gates in gates_by_lane.items():
            if shut := [gate for gate in lane_gates if not gate.shared and not gate.allowed_starts(1)]:
                self.rotation.skip_lane(lane, max(gate.opens_in for gate in shut))

    def _should_claim_again(self, gates_by_lane: GatesByLane) -> bool:
        """Whether another claim should follow immediately, because other lanes may be able to start a job.

        This can't repeat forever: each claim serves, skips or drops the lanes that it reads.
        """
        all_wait = any(gate.shared and not gate.allowed_starts(1) for gate in _all_gates(gates_by_lane))
        return bool(self.rotation.active_count) and not all_wait and self._lost_races <= MAX_LOST_RACES

    def _seconds_until_next_claim(self, gates_by_lane: GatesByLane) -> float:
        """Return the seconds after which a claim may find something, even if no job ends."""
        opens_in = (max(gate.opens_in for gate in lane_gates) for lane_gates in gates_by_lane.values())
        waits = (*opens_in, RACE_BACKOFF_SECONDS * self._lost_races, self._turns.again_in)
        return min(self.rotation.opens_in, *(seconds or math.inf for seconds in waits))


def _all_gates(gates_by_lane: GatesByLane) -> set[Gate]:
    return set(chain.from_iterable(gates_by_lane.values()))


def _all_gates_allow_start(gates_by_lane: GatesByLane) -> bool:
    return all(gate.allowed_starts(1) for gate in _all_gates(gates_by_lane))
