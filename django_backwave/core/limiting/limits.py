"""Decides how many jobs a limit lets start (G15).

A limited job waits in a *lane*, such as ``"crm/tenant:7"``. Lanes only decide whose turn it is. To start, the
job must pass one *gate* for each of its limits. A gate has places and a pace. If the limit has ``each``,
every tenant has a gate of its own; otherwise all tenants share the limit's gate, ``"crm"``.

A running job holds one of ``at_once`` *places*. The *pace* is a rate limit of ``starts`` in ``per`` seconds.
A gate is *shut* while it lets no job start for any reason, and *closed* for the time that a ``SlowDown`` set.
"""

import math
from collections import defaultdict, deque
from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import NamedTuple
from uuid import UUID

from django_backwave.core.bounds import MAX_COUNTER


def lane_of(limit: str, tenant: str = "") -> str:
    """Return the lane of a tenant, or the only lane of a limit."""
    return f"{limit}/{tenant}"


def limit_of(lane: str) -> str:
    """Return the name of a lane's limit."""
    return lane.partition("/")[0]


def tenant_of(lane: str) -> str:
    """Return the tenant part of a lane's name."""
    return lane.partition("/")[2]


class LaneHead(NamedTuple):
    """The next job of a lane."""

    lane: str
    job_id: UUID
    name: str
    due_at: datetime


class LimitNumbers(NamedTuple):
    """The concurrency and rate that a gate allows. None means unlimited."""

    at_once: int | None = None
    starts: int | None = None
    per: float | None = None

    @property
    def burst(self) -> int:
        """How many jobs may start at the same moment."""
        return max(1, (self.starts or 0) // 10)

    @property
    def rate(self) -> float:
        """The sustained starts per second, or 0 without a rate limit.

        It is low enough that even with a burst, no period of ``per`` seconds has more than ``starts``.
        """
        return (self.starts - self.burst + 1) / self.per if self.starts and self.per else 0.0


class LimitRule(NamedTuple):
    """A limit as code declares it."""

    each: bool  # whether the limit counts per tenant
    numbers: LimitNumbers
    jobs: tuple[str, ...] = ()  # the names of the jobs that must pass it
    was: tuple[str, ...] = ()  # the limit's former names, if it is named after a job that has aliases
    formats: tuple[str, ...] = ()  # the format strings that derive tenants from a job's arguments


class LimitRow(NamedTuple):
    """A limit's or a lane's row. ``models/limit.py`` describes the columns."""

    key: str
    spent_at: datetime
    closed_until: datetime | None = None
    spent: float = 0.0
    takes: int = 0
    each: bool = False
    at_once: int | None = None
    starts: int | None = None
    per: float | None = None
    set_at_once: int | None = None
    set_starts: int | None = None
    set_per: float | None = None
    turn: str | None = None
    turn_since: int | None = None
    turn_until: int | None = None

    @property
    def next_version(self) -> int:
        """The next value of ``takes``, a version number that detects concurrent writes of ``spent``."""
        return self.takes % MAX_COUNTER + 1

    def apply_overrides(self, numbers: LimitNumbers) -> LimitNumbers:
        """Return ``numbers`` with this row's operator overrides applied. An ``at_once`` of 0 stays 0."""
        at_once = numbers.at_once if self.set_at_once is None or numbers.at_once == 0 else self.set_at_once
        return LimitNumbers(at_once, self.set_starts or numbers.starts, self.set_per or numbers.per)


class PlaceRow(NamedTuple):
    """The row of a *place*, one of the ``at_once`` units of a limit's concurrency.

    The place is ``held`` while the attempt that took it is RUNNING, so it needs no explicit release.
    """

    gate: str
    number: int
    fence: int
    held: bool = False

    @property
    def id(self) -> str:
        """The primary key."""
        return f"{self.gate}#{self.number}"


class Gate:
    """The state of one limit, or of one tenant under it, at the time ``at``. It decides how many jobs start.

    The rate limit is a leaky bucket: each start raises ``level`` by one, and ``level`` falls at ``rate``.
    """

    def __init__(
        self,
        row: LimitRow,
        numbers: LimitNumbers,
        places: Sequence[PlaceRow],
        at: datetime,
        *,
        shared: bool = True,
        has_row: bool = True,
    ) -> None:
        """Compute the current usage from the rows.

        ``shared``: the gate applies to all tenants. ``has_row``: ``row`` exists in the database.
        """
        self.row, self.numbers, self.places, self.at = row, numbers, places, at
        self.shared, self.has_row = shared, has_row
        self.rate, self.least_fence = numbers.rate, fencing_number_at(at)
        self.held = sum(place.held for place in places)
        # Starts reserved for another queue that has asked for its turn; see ``gate_rotation.py``.
        self.kept = 0
        self.closed_for = (row.closed_until - at).total_seconds() if row.closed_until else -math.inf
        self.level = 0.0
        if rate := self.rate:
            left = min(row.spent, numbers.burst) - (at - row.spent_at).total_seconds() * rate
            # After a ``SlowDown`` has ended, allow no burst: one job starts, and then ``rate`` applies.
            self.level = max(0.0, left, numbers.burst - 1 + self.closed_for * rate)

    @property
    def name(self) -> str:
        """The name for messages: the limit's if all tenants share this gate, otherwise "limit/tenant"."""
        return limit_of(self.row.key) if self.shared else self.row.key

    @property
    def opens_in(self) -> float:
        """Seconds until both the rate limit and any ``SlowDown`` pause allow another start."""
        rate = self.rate
        return max(0.0, self.closed_for, (self.level + 1 - self.numbers.burst) / rate if rate else 0.0)

    def allowed_starts(self, wanted: int) -> int:
        """Return how many jobs may start now, up to ``wanted``."""
        if self.numbers.at_once is not None:
            wanted = min(wanted, self.numbers.at_once - self.held - self.kept)
        if self.rate:
            wanted = min(wanted, math.floor(max(0.0, self.numbers.burst - self.level)) - self.kept)
        return 0 if self.closed_for > 0 else max(0, wanted)

    def count_start(self) -> None:
        """Count a job that has just started against the concurrency limit and the rate limit."""
        self.held += 1
        self.level += 1

    def free_places(self, wanted: int) -> tuple[list[PlaceRow], list[PlaceRow]]:
        """Return the unused place rows for ``wanted`` jobs: those that exist, and new ones to insert.

        Two spare rows are added if the limit allows, so that workers rarely pick the same row.
        """
        allowed, known = self.numbers.at_once or 0, {place.number for place in self.places}
        free = [place for place in self.places if not place.held and place.number < allowed]
        numbers = islice(
            (each for each in range(allowed) if each not in known), max(0, wanted + 2 - len(free))
        )
        return free, [PlaceRow(self.row.key, number, self.least_fence) for number in numbers]


class LimitSnapshot(NamedTuple):
    """Rows of limits, lanes and places, and the database's time when they were read."""

    at: datetime
    rows: Mapping[str, LimitRow]
    places: Sequence[PlaceRow]

    def gates(self, lanes: Iterable[str], *, paced: bool = True) -> dict[str, Gate]:
        """Return the ``Gate`` of each lane whose limit has a row. ``paced=False`` ignores rate limits."""
        places, gates, found = defaultdict[str, list[PlaceRow]](list), dict[str, Gate](), {}
        for place in self.places:
            places[place.gate].append(place)
        for lane in lanes:
            if rule := self.rows.get(limit_of(lane)):
                key = lane if rule.each else rule.key
                if key not in gates:
                    row = self.rows.get(key) or LimitRow(key, self.at)
                    numbers = row.apply_overrides(
                        rule.apply_overrides(LimitNumbers(rule.at_once, rule.starts, rule.per))
                    )
                    gates[key] = Gate(
                        row,
                        numbers if paced else LimitNumbers(numbers.at_once),
                        places[key],
                        self.at,
                        shared=not rule.each or rule.set_at_once == 0,
                        has_row=key in self.rows,
                    )
                found[lane] = gates[key]
        return found


def allot_slots(gates: Mapping[str, Sequence[Gate]], slots: int, *, once: Container[str]) -> list[str]:
    """Give free slots to lanes in turn, as far as all their gates allow, and return the lane of each slot.

    The lanes in ``once`` get at most one slot.
    """
    starts_left = {gate: gate.allowed_starts(slots) for lane_gates in gates.values() for gate in lane_gates}
    waiting, turns = deque(gates), list[str]()
    while waiting and len(turns) < slots:
        lane = waiting.popleft()
        if all(starts_left[gate] for gate in gates[lane]):
            for gate in gates[lane]:
                starts_left[gate] -= 1
            turns.append(lane)
            if lane not in once:
                waiting.append(lane)
    return turns


class StartGrant(NamedTuple):
    """Permission to start one job of a lane, valid only while the rows that it was based on are unchanged."""

    lane: str
    gates: Sequence[Gate]
    places: Sequence[PlaceRow]
    paces: Sequence[Gate]  # the gates with a rate limit, which must count this start
    fencing_number: int | None  # for the job and its place rows; None if no limit has ``at_once``

    @classmethod
    def for_places(cls, lane: str, gates: Sequence[Gate], places: Sequence[PlaceRow]) -> "StartGrant":
        """Return a grant that takes these places, with a fencing number higher than any they had before."""
        above = [place.fence + 1 for place in places if place.fence < MAX_COUNTER]
        fence = max([gates[0].least_fence, *above]) if places else None
        return cls(lane, gates, places, [gate for gate in gates if gate.rate], fence)


def fencing_number_at(at: datetime) -> int:
    """Return the lowest fencing number for a timestamp, which is its Unix time in microseconds.

    Because the numbers follow the clock, they keep rising even after a place's row was pruned.
    """
    return round(at.timestamp() * 1_000_000)
