"""How many jobs to claim ahead of a free slot: as many as the worker will start within a moment.

A job claimed ahead saves the wait for a round trip, and with it most of the time of a short job. It must
never be hoarded: so the number follows the worker's own recent run times, slow ones at once and quick ones
gradually, and what has waited too long anyway is handed back.
"""

#: Seconds within which a worker should have started what it claims ahead.
WITHIN = 0.1

#: Jobs that are claimed ahead at most, however quick they are.
MOST = 490

#: Seconds after which jobs that were claimed ahead and have not started are handed back.
PATIENCE = 0.25

#: How much one run time counts, where it is longer than the mean of the latest, and where it is not.
SLOWER, QUICKER = 0.3, 0.1

#: Factors for the room: after a wrong guess, their lowest product, and after each run. Run times alone miss
#: slots that long jobs hold.
DOUBT, LEAST, TRUST = 0.5, 1 / 64, 1.01


class Prefetch:
    """Estimates the room ahead for a worker with this many slots."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._mean: float | None = None
        self._share = 1.0  # of the slots that seem to take part
        self._cold = concurrency  # runs to come that also pay for imports and connections

    def ran(self, seconds: float) -> None:
        """Record how long an attempt has held its slot."""
        self._share = min(1.0, self._share * TRUST)
        if self._mean is None or self._cold == 0:  # what the cold ones took says nothing of the next
            self._mean = seconds
        else:
            self._mean += (seconds - self._mean) * (SLOWER if seconds > self._mean else QUICKER)
        self._cold -= 1

    def was_wrong(self) -> None:
        """Record that jobs claimed ahead had to wait for too long: begin again with no room, then less."""
        self._mean = None
        self._share = max(LEAST, self._share * DOUBT)

    @property
    def room(self) -> int:
        """The jobs that may be held beyond the slots."""
        if self._mean is None:
            return 0
        return int(min(MOST, self._concurrency * self._share * WITHIN / max(self._mean, 1e-6)))
