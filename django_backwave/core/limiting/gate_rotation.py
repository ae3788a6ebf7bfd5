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

from django_backwave.core.limiting.limits import Gate, fencing_number_at

#: After a queue has taken the turn at a shared limit, other queues wait this long before they request it.
ASK_AFTER_SECONDS = 0.25

#: The shortest and the longest time, in seconds, between two claims of a queue that waits for its turn.
SHORTEST_POLL = 0.025
LONGEST_POLL = 0.5

#: The longest time for which a limit keeps a start reserved for a waiting queue, unless it asks again.
MAX_RESERVED_SECONDS = 10.0

#: These three times are fractions of how long a queue has been waiting for a limit that other queues fill.
POLL_SHARE = 0.1  # the pause until the waiting queue's next claim
DELAY_SHARE = 0.125  # how late that claim may be and still request a reserved start
RESERVED_SHARE = 0.5  # how long the limit keeps a start reserved for the queue

#: A job with several limits may keep capacity reserved at one limit while it waits for another. That capacity
#: is idle, and the other limit's job may hang, so this is allowed for only this many seconds per hour.
MAX_IDLE_SECONDS = 600.0

_MICROS_PER_SECOND = 1_000_000


class Turn(NamedTuple):
    """The columns of a limit's row that say which queue filled the limit last, or has reserved a start."""

    turn: str | None
    turn_since: int | None
    turn_until: int | None = None


class SharedLimitTurns:
    """Decides when one worker's queue takes or requests the turn at a limit that other queues also use."""

    def __init__(self, name: str, *, asks_for_turns: bool) -> None:
        """Start without a turn. ``name`` is "limit/queue", the form that the column ``Limit.turn`` stores."""
        self._name, self._asks_for_turns = name, asks_for_turns
        self._waits_since: float | None = None
        self._planned_at: float | None = None  # when the next claim is planned
        self.again_in = math.inf  # seconds from the last claim until the next one should be made

    def apply_reservations(self, gates: Iterable[Gate]) -> None:
        """Reserve one start at each gate at which another queue has asked for the turn."""
        for gate in gates:
            gate.kept = int(
                gate.row.turn != self._name and 0 < _reserved_seconds_left(gate) <= MAX_RESERVED_SECONDS
            )

    def turns_to_record(self, starts: Counter[Gate]) -> Iterator[tuple[Gate, Turn]]:
        """Yield the gates at which the planned ``starts`` take the turn, with the values to write there.

        A queue takes the turn by using the start that was reserved for it, or by filling a shared gate. If
        the row already names this queue and no start is reserved, there is nothing to write.
        """
        for gate, count in starts.items():
            if gate.row.turn == self._name:
                changes = gate.row.turn_until is not None
            else:
                fills = gate.shared and gate.allowed_starts(count + 1) == count
                changes = fills and not gate.kept and _seconds_since_turn(gate) >= ASK_AFTER_SECONDS
            if changes:
                yield gate, Turn(self._name, fencing_number_at(gate.at))

    def turns_to_request(self, routes: Collection[Sequence[Gate]]) -> list[tuple[Gate, Turn]]:
        """Return the reservations to write at the gates where other queues keep this queue's jobs waiting.

        This also sets ``again_in``, the seconds until this queue should claim again.
        """
        contested = self._contested_gates(routes) if self._asks_for_turns else []
        shut = [gate for gate in contested if not gate.allowed_starts(1)]
        planned_at, self._planned_at = self._planned_at, None
        if not shut:
            # No other queue blocks this one now. But if a turn has just changed, another worker may win the
            # race for the start, so claim again soon to find out.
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
        reserve_for = min(RESERVED_SHARE * waited, MAX_RESERVED_SECONDS)
        may_ask = (
            waited >= ASK_AFTER_SECONDS
            # Ask only if this claim is on time. A late claim means that the worker had no free slot, so it
            # would leave a reserved start unused.
            and planned_at is not None
            and now - planned_at <= DELAY_SHARE * waited
            # Ask at all gates or at none. Otherwise two queues could each hold a gate that the other needs.
            and all(not gate.kept and gate.opens_in <= reserve_for / 2 for gate in contested)
        )
        if not may_ask:
            return []
        return [
            (
                gate,
                Turn(
                    self._name,
                    gate.row.turn_since,
                    fencing_number_at(gate.at) + int(reserve_for * _MICROS_PER_SECOND),
                ),
            )
            for gate in (contested if (now - self._waits_since) % 3600 < MAX_IDLE_SECONDS else shut)
            if not reserve_for / 2 < _reserved_seconds_left(gate) <= MAX_RESERVED_SECONDS
        ]

    def _contested_gates(self, routes: Iterable[Sequence[Gate]]) -> list[Gate]:
        """Find the first lane that only other queues hold up; return the gates that it shares with them."""
        for gates in routes:
            shut = [gate for gate in gates if not gate.allowed_starts(1)]
            if shut and all(map(self._is_contested, shut)):
                return list(filter(self._is_contested, gates))
        return []

    def _is_contested(self, gate: Gate) -> bool:
        has_asked = gate.row.turn_until is not None
        is_of_others = has_asked or gate.row.turn not in (None, self._name)
        return is_of_others and gate.shared and gate.numbers.at_once != 0 and gate.closed_for <= 0


def _seconds_since_turn(gate: Gate) -> float:
    """Return the seconds since a queue last took the turn at this gate.

    The result is never negative, so that turns keep changing even if the clock was set back.
    """
    return abs(fencing_number_at(gate.at) - (gate.row.turn_since or 0)) / _MICROS_PER_SECOND


def _reserved_seconds_left(gate: Gate) -> float:
    return ((gate.row.turn_until or 0) - fencing_number_at(gate.at)) / _MICROS_PER_SECOND
