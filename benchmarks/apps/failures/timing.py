"""How long one run of a job lasts. The first run waits for the trial's failure, so that it can't miss it."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.failures.journal import (
    CONTROL_JOB,
    FAILURE,
    LONG_JOB,
    LONG_SECONDS,
    SHORT_SECONDS,
    START,
    Journal,
)

PAUSE_SECONDS = 0.25

journal = Journal(Path(os.environ["BENCH_FOLDER"]))


def sleep_intervals(number: int) -> Iterator[float]:
    """Record the start of a run, and yield the seconds to sleep until its time is over."""
    is_first_run = not journal.timestamps(FAILURE)
    journal.record(START, number)
    if number == CONTROL_JOB:
        return
    while not (failures := journal.timestamps(FAILURE)):
        yield PAUSE_SECONDS
    if is_first_run:
        deadline = failures[0] + (LONG_SECONDS if number == LONG_JOB else SHORT_SECONDS)
    else:
        deadline = time.monotonic() + SHORT_SECONDS
    while time.monotonic() < deadline:
        yield PAUSE_SECONDS
