"""Lets the lanes of different queues and limits take turns at a gate that they share.

The worker that frees a place fills it again before any other worker notices, and a job that needs two busy
gates rarely finds both free. So a limit's row names the queue that filled the gate last. Another queue that
has waited *asks for the turn* by writing its own name there. All other queues then *reserve* a start for it.

A turn never raises the number of starts that a gate allows. The start is reserved for only a fraction of the
time that the queue has waited, so the gate is rarely idle. All times are by the database's clock.

Queues that different workers serve get only roughly equal shares. A worker with ``--strict`` or ``--drain``
never asks for the turn, and at a limit with ``each`` no queue does.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from django_backwave.core.limits import Gate, fencing_number_at

#: How long a queue has the gate before another queue may ask for the turn.
ASK_AFTER_SECONDS = 0.25

#: The shortest and the longest time, in seconds, between two claims of a queue that waits for its turn.
SHORTEST_POLL = 0.025
LONGEST_POLL = 0.5

#: The longest time for which a start is reserved, unless the queue asks again.
MAX_RESERVED_SECONDS = 10.0

#: Fractions of the time that a queue has waited.
POLL_SHARE = 0.1  # the time until the queue's next claim
DELAY_SHARE = 0.125  # how much later than planned that claim may come and still ask for the turn
RESERVED_SHARE = 0.5  # how long a start is reserved

#: A place stays reserved while its job waits at another gate, but only for this many seconds of each hour,
#: because the job that holds the other gate may hang.
MAX_IDLE_SECONDS = 600.0

_MICROS_PER_SECOND = 1_000_000


class Turn(NamedTuple):
    """The turn columns of a limit's row. ``models/limit.py`` describes them."""

    turn: str | None
    turn_since: int | None
    turn_until: int | None = None


class TurnTaker:
    """Takes turns on behalf of one limit's lanes in one queue, in one worker."""

    def __init__(self, name: str, *, asks_for_turns: bool) -> None:
        """``name``: "limit/queue", as the column ``turn`` stores it."""
        self._name, self._asks_for_turns = name, asks_for_turns
        self._waits_since: float | None = None
        self._planned_at: float | None = None  # when the next claim is planned
        self.again_in = math.inf  # seconds from the last claim until then

    def apply_reservations(self, gates: Iterable[Gate]) -> None:
        """Reserve one start at each gate at which another queue has asked for the turn."""
        for gate in gates:
            gate.kept = int(
                gate.row.turn != self._name and 0 < _reserved_seconds_left(gate) <= MAX_RESERVED_SECONDS
            )

    def turns_taken(self, starts: Counter[Gate]) -> Iterator[tuple[Gate, Turn]]:
        """Yield the turns to write for planned starts that use a reserved start or fill a shared gate.

        A queue that has a gate to itself writes its turn only once.
        """
        for gate, count in starts.items():
            if gate.row.turn == self._name:
                changes = gate.row.turn_until is not None
            else:
                fills = gate.shared and gate.room(count + 1) == count
                changes = fills and not gate.kept and _seconds_since_turn(gate) >= ASK_AFTER_SECONDS
            if changes:
                yield gate, Turn(self._name, fencing_number_at(gate.at))

    def turns_to_request(self, routes: Collection[Sequence[Gate]]) -> list[tuple[Gate, Turn]]:
        """Return the turns to ask for, if only other queues hold up a lane, and set ``again_in``."""
        wanted = self._contested_gates(routes) if self._asks_for_turns else []
        shut = [gate for gate in wanted if not gate.room(1)]
        planned_at, self._planned_at = self._planned_at, None
        if not shut:
            # A worker that has just written its turn may lose the race for the start. Claim again soon, to
            # see who has won.
            is_new = any(
                _seconds_since_turn(gate) < 2 * ASK_AFTER_SECONDS for gates in routes for gate in gates
            )
            self._waits_since = None
            self.again_in = ASK_AFTER_SECONDS if is_new and self._asks_for_turns else math.inf
            return []
        now = shut[0].at.timestamp()
        self._waits_since = self._waits_since or now
        waited = min(now - self._waits_since + ASK_AFTER_SECONDS, *map(_seconds_since_turn, shut))
        self.again_in = min(max(SHORTEST_POLL, ASK_AFTER_SECONDS - waited, POLL_SHARE * waited), LONGEST_POLL)
        self._planned_at = now + self.again_in
        keep = min(RESERVED_SHARE * waited, MAX_RESERVED_SECONDS)
        may_ask = (
            waited >= ASK_AFTER_SECONDS
            # A worker that claims later than planned had no free slot, and would leave a reserved place idle.
            and planned_at is not None
            and now - planned_at <= DELAY_SHARE * waited
            # Ask at all gates or at none. Otherwise two queues could each hold a gate that the other needs.
            and all(not gate.kept and gate.opens_in <= keep / 2 for gate in wanted)
        )
        if not may_ask:
            return []
        return [
            (
                gate,
                Turn(
                    self._name,
                    gate.row.turn_since,
                    fencing_number_at(gate.at) + int(keep * _MICROS_PER_SECOND),
                ),
            )
            for gate in (wanted if (now - self._waits_since) % 3600 < MAX_IDLE_SECONDS else shut)
            if not keep / 2 < _reserved_seconds_left(gate) <= MAX_RESERVED_SECONDS
        ]

    def _contested_gates(self, routes: Iterable[Sequence[Gate]]) -> list[Gate]:
        """Return the contested gates of the first lane that could start a job if it had the turn at them."""
        for gates in routes:
            shut = [gate for gate in gates if not gate.room(1)]
            if shut and all(map(self._is_contested, shut)):
                return list(filter(self._is_contested, gates))
        return []

    def _is_contested(self, gate: Gate) -> bool:
        has_asked = gate.row.turn_until is not None
        is_of_others = has_asked or gate.row.turn not in (None, self._name)
        return is_of_others and gate.shared and gate.numbers.at_once != 0 and gate.closed_for <= 0


def _seconds_since_turn(gate: Gate) -> float:
    """Return the seconds since the turn last changed. A clock that was set back must not stop turns."""
    return abs(fencing_number_at(gate.at) - (gate.row.turn_since or 0)) / _MICROS_PER_SECOND


def _reserved_seconds_left(gate: Gate) -> float:
    return ((gate.row.turn_until or 0) - fencing_number_at(gate.at)) / _MICROS_PER_SECOND
