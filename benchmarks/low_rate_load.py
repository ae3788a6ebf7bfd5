"""The load of `--arrivals`: when its jobs come, and how long each takes. The same for everybody. Pure."""

from __future__ import annotations

import random

#: The environment variable that gives the jobs of pgqueuer and procrastinate their duration.
ENABLED_ENV = "BENCH_EVERYDAY"
#: Seconds that a job takes.
MIN_JOB_SECONDS, MAX_JOB_SECONDS = 0.005, 0.05


def job_duration(number: int) -> float:
    """Return the seconds that a job takes."""
    # Multiples of the golden ratio spread evenly, and cost the handler less than a random generator.
    return MIN_JOB_SECONDS + (MAX_JOB_SECONDS - MIN_JOB_SECONDS) * (number * 0.618034 % 1)


def arrival_times(per_second: int, seconds: int, rounds: range, shift: float = 0.0) -> list[float]:
    """Return when the jobs come, in seconds from the start: at random, and equally many in each round.

    Even distances would keep step with a worker's poll. ``shift``, a share of a round, moves the jobs around
    within it: contestants that run side by side get the same distances, but not the same instants.
    """
    found: list[float] = []
    for position, turn in enumerate(rounds):
        draw = random.Random(turn).random
        found += sorted((position + (draw() + shift) % 1) * seconds for _ in range(per_second * seconds))
    return found
