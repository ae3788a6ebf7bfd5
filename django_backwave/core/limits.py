"""Decides how many jobs a limit lets start (G15).

A limited job waits in a *lane*, ``"crm/tenant:7"``. It starts through a *gate*, which has the places and the
pace: the lane's own if the limit counts for ``each``, else the limit's, ``"crm"``.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from django_backwave.core.bounds import LAST_COUNT


def lane_of(limit: str, who: str = "") -> str:
    """Return the lane of a tenant, or the only lane of a limit."""
    return f"{limit}/{who}"


def limit_of(lane: str) -> str:
    """Return the name of a lane's limit."""
    return lane.partition("/")[0]


class Numbers(NamedTuple):
    """What a gate allows; None means any number."""

    at_once: int | None = None
    starts: int | None = None
    per: float | None = None

    @property
    def burst(self) -> int:
        """How many jobs may start at one instant."""
        return max(1, (self.starts or 0) // 10)

    @property
    def rate(self) -> float:
        """Starts a second, so few that no period sees more than ``starts`` even after a burst. 0: no pace."""
        return (self.starts - self.burst + 1) / self.per if self.starts and self.per else 0.0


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

    def over(self, numbers: Numbers) -> Numbers:
        """Return numbers with those that an operator has set here."""
        at_once = numbers.at_once if self.set_at_once is None else self.set_at_once
        return Numbers(at_once, self.set_starts or numbers.starts, self.set_per or numbers.per)


class PlaceRow(NamedTuple):
    """A place. It is ``held`` while the attempt that it names is RUNNING, so nobody has to give it back."""

    gate: str
    number: int
    fence: int
    held: bool = False

    @property
    def id(self) -> str:
        """The primary key."""
        return f"{self.gate}#{self.number}"


class Gate:
    """One gate at the instant ``at``. ``level``: the starts that the pace has not earned back yet."""

    def __init__(self, row: LimitRow, numbers: Numbers, places: Sequence[PlaceRow], at: datetime) -> None:
        self.row, self.numbers, self.places, self.at = row, numbers, places, at
        self.held = sum(place.held for place in places)
        self.closed_for = (row.closed_until - at).total_seconds() if row.closed_until else -math.inf
        self.level = 0.0
        if rate := numbers.rate:
            left = min(row.spent, numbers.burst) - (at - row.spent_at).total_seconds() * rate
            # After a closing one job starts, and the others follow at the pace.
            self.level = max(0.0, left, numbers.burst - 1 + self.closed_for * rate)

    @property
    def opens_in(self) -> float:
        """Seconds until a closing and the pace allow a start."""
        rate = self.numbers.rate
        return max(0.0, self.closed_for, (self.level + 1 - self.numbers.burst) / rate if rate else 0.0)

    def room(self, most: int) -> int:
        """Return how many jobs may start now."""
        if self.numbers.at_once is not None:
            most = min(most, self.numbers.at_once - self.held)
        if self.numbers.rate:
            most = min(most, math.floor(self.numbers.burst - self.level))
        return 0 if self.closed_for > 0 else max(0, most)

    def free_places(self, wanted: int) -> tuple[list[PlaceRow], list[PlaceRow]]:
        """Return the free places, and new ones if these are few: workers should rarely pick the same."""
        allowed, known = self.numbers.at_once or 0, {place.number for place in self.places}
        free = [place for place in self.places if not place.held and place.number < allowed]
        numbers = islice(
            (each for each in range(allowed) if each not in known), max(0, wanted + 2 - len(free))
        )
        return free, [PlaceRow(self.row.key, number, fence_at(self.at)) for number in numbers]


class Sight(NamedTuple):
    """Rows of limits, lanes and places, and the database's time when they were read."""

    at: datetime
    rows: Mapping[str, LimitRow]
    places: Sequence[PlaceRow]

    def gates(self, lanes: Iterable[str], *, paced: bool = True) -> dict[str, Gate]:
        """Return the gate of each lane whose limit has a row."""
        places, gates, found = defaultdict[str, list[PlaceRow]](list), dict[str, Gate](), {}
        for place in self.places:
            places[place.gate].append(place)
        for lane in lanes:
            if rule := self.rows.get(limit_of(lane)):
                key = lane if rule.each else rule.key
                if key not in gates:
                    row = self.rows.get(key) or LimitRow(key, self.at)
                    numbers = row.over(rule.over(Numbers(rule.at_once, rule.starts, rule.per)))
                    gates[key] = Gate(
                        row, numbers if paced else Numbers(numbers.at_once), places[key], self.at
                    )
                found[lane] = gates[key]
        return found


def allot(gates: Mapping[str, Gate], slots: int, *, rounds: int) -> list[str]:
    """Give free slots to lanes in turn, as far as their gates allow; return a lane for each."""
    room = {gate: gate.room(slots) for gate in gates.values()}
    turns: list[str] = []
    for lane in (lane for _ in range(rounds) for lane in gates):
        if len(turns) == slots:
            break
        if room[gates[lane]]:
            room[gates[lane]] -= 1
            turns.append(lane)
    return turns


class Grant(NamedTuple):
    """Leave to start one job of a lane. It holds only while its place and its pace are as they were read."""

    lane: str
    gate: Gate
    place: PlaceRow | None

    @property
    def fence(self) -> int | None:
        """The next holder's fencing number."""
        if self.place is None:
            return None
        return max(self.place.fence + 1 if self.place.fence < LAST_COUNT else 0, fence_at(self.gate.at))


def fence_at(at: datetime) -> int:
    """Return the least fencing number of an instant. So numbers rise even after a place was pruned."""
    return round(at.timestamp() * 1_000_000)
