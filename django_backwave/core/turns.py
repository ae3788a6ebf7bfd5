"""Lets queues take turns at a gate that they share, when different workers serve them.

The worker that frees a place fills it again before any other can look. So a limit's row names the queue that
filled the gate last. Another queue that has waited asks for the turn, and the others leave it one start.

A turn only ever lowers a gate's room. It is kept for a time that is short beside the wait before it, so the
gate is rarely idle. All times are by the database's clock.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from django_backwave.core.limits import Gate, fence_at

#: Seconds for which a queue has the gate before another may ask.
ASK_AFTER = 0.25

#: The shortest and the longest time, in seconds, between two looks of a queue that waits for its turn.
SHORTEST_LOOK, LONGEST_LOOK = 0.025, 0.5

#: The longest time, in seconds, for which a start is kept unless the queue asks again.
LONGEST_KEPT = 10.0

#: Shares of the wait so far: the time to the next look, how late that look may come, and the time kept.
LOOK, LATE, KEPT = 0.1, 0.125, 0.5

_SECOND = 1_000_000


class Turn(NamedTuple):
    """The columns of a limit's row. ``models/limit.py`` describes them."""

    turn: str | None
    turn_since: int | None
    turn_until: int | None = None


class Turns:
    """One queue's part in this, in one worker."""

    def __init__(self, queue: str, *, asks: bool) -> None:
        self._queue, self._asks = queue, asks
        self._looks_at: float | None = None  # when the next take should come
        self.looks_in = math.inf

    def leave_kept(self, gates: Iterable[Gate]) -> None:
        """Leave one start at each gate at which another queue has asked."""
        for gate in gates:
            gate.kept = int(gate.row.turn != self._queue and 0 < _kept_for(gate) <= LONGEST_KEPT)

    def taken(self, starts: Counter[Gate]) -> Iterator[tuple[Gate, Turn]]:
        """Yield what to write for starts that are about to be made. With one queue that happens once."""
        for gate, count in starts.items():
            if gate.row.turn == self._queue:
                changes = gate.row.turn_until is not None
            else:
                fills = gate.shared and gate.room(count + 1) == count
                changes = fills and not gate.kept and _waited(gate) >= ASK_AFTER
            if changes:
                yield gate, Turn(self._queue, fence_at(gate.at))

    def asked(self, routes: Iterable[Sequence[Gate]]) -> list[tuple[Gate, Turn]]:
        """Return what to write for the lanes that only other queues hold up, and set ``looks_in``."""
        wanted = self._wanted(routes) if self._asks else []
        looks_at, self._looks_at, self.looks_in = self._looks_at, None, math.inf
        if not wanted:
            return []
        now, waited = wanted[0].at.timestamp(), min(map(_waited, wanted))
        self.looks_in = min(max(SHORTEST_LOOK, ASK_AFTER - waited, LOOK * waited), LONGEST_LOOK)
        self._looks_at = now + self.looks_in
        # A worker that comes late has had no free slot. It would leave a kept place idle.
        is_punctual = looks_at is not None and now - looks_at <= LATE * waited
        keep = min(KEPT * waited, LONGEST_KEPT)
        opens_soon = all(gate.opens_in <= keep / 2 for gate in wanted)
        if waited < ASK_AFTER or not is_punctual or not opens_soon:
            return []
        return [
            (gate, Turn(self._queue, gate.row.turn_since, fence_at(gate.at) + int(keep * _SECOND)))
            for gate in wanted
            if not gate.kept and not keep / 2 < _kept_for(gate) <= LONGEST_KEPT
        ]

    def _wanted(self, routes: Iterable[Sequence[Gate]]) -> list[Gate]:
        """Return the shut gates of the first lane that could start a job if it had the turn at them."""
        for gates in routes:
            shut = [gate for gate in gates if not gate.room(1)]
            if shut and all(map(self._is_contested, shut)):
                return shut
        return []

    def _is_contested(self, gate: Gate) -> bool:
        has_asked = gate.row.turn_until is not None
        is_of_others = has_asked or gate.row.turn not in (None, self._queue)
        return is_of_others and gate.shared and gate.numbers.at_once != 0 and gate.closed_for <= 0


def _waited(gate: Gate) -> float:
    """Return the seconds since the turn last changed. A clock that was set back must not stop turns."""
    return abs(fence_at(gate.at) - (gate.row.turn_since or 0)) / _SECOND


def _kept_for(gate: Gate) -> float:
    return ((gate.row.turn_until or 0) - fence_at(gate.at)) / _SECOND
