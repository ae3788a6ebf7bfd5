"""The arrival times and job durations of `--arrivals`, which are the same for all contestants."""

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
    """Return random arrival times in seconds from the start, with the same number in each round.

    Regular intervals could synchronize with a worker's polling. ``shift`` rotates the times by a fraction of
    a round, so concurrent contestants get the same intervals at different times.
    """
    found: list[float] = []
    for position, turn in enumerate(rounds):
        draw = random.Random(turn).random
        found += sorted((position + (draw() + shift) % 1) * seconds for _ in range(per_second * seconds))
    return found
