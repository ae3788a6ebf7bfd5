"""A memory-mapped file in which handlers record when they ran, and which the harness reads.

Each job carries a number; its handler writes the monotonic clock, which all processes of a machine share,
into the slot of that number. A handler costs less than a microsecond, and nobody has to ask a database what
was done.

Each process's first job waits at the start gate, a barrier that the harness opens once all processes are
ready. This keeps startup time out of the measurement.
"""

from __future__ import annotations

import itertools
import mmap
import os
import struct
import threading
import time
from pathlib import Path

#: The environment variables that tell a worker where the file is, and for how many jobs.
TIMESTAMPS_ENV, JOB_COUNT_ENV = "BENCH_STAMPS", "BENCH_JOBS"

# The file: when the gate opened, how many jobs each process has run, when each job ran; 8 bytes each.
MAX_PROCESSES = 500
COUNTS_OFFSET = 8
TIMESTAMPS_OFFSET = 4096
INT64 = struct.Struct("q")
#: The poll interval at the start gate.
POLL_SECONDS = 0.001


class TimestampFile:
    """The harness's side: creates the file, opens the gate and reads what was written."""

    def __init__(self, path: Path, jobs: int) -> None:
        self.path = path
        self.jobs = jobs
        ready_marker_dir(path).mkdir()
        with path.open("wb") as file:
            file.truncate(TIMESTAMPS_OFFSET + INT64.size * jobs)
        with path.open("r+b") as file:
            self._memory = mmap.mmap(file.fileno(), 0)
        self._first_missing = 0

    def ready_processes(self) -> int:
        """Return how many processes stand at the gate, or have passed it."""
        return len(os.listdir(ready_marker_dir(self.path)))

    def open_gate(self) -> int:
        """Open the gate; return the instant in nanoseconds."""
        now = time.monotonic_ns()
        INT64.pack_into(self._memory, 0, now)
        return now

    def run_count(self) -> int:
        """Return how many times a handler ran."""
        return sum(struct.unpack_from(f"{MAX_PROCESSES}q", self._memory, COUNTS_OFFSET))

    def all_ran(self) -> bool:
        """Return whether each job ran at least once."""
        while self._first_missing < self.jobs and self.ran_at(self._first_missing):
            self._first_missing += 1
        return self._first_missing == self.jobs

    def ran_at(self, number: int) -> int:
        """Return when the job ran last, in nanoseconds of the monotonic clock; 0 if it did not."""
        return INT64.unpack_from(self._memory, TIMESTAMPS_OFFSET + INT64.size * number)[0]

    def last_ran_at(self) -> int:
        """Return when the last job ran."""
        return max(struct.unpack_from(f"{self.jobs}q", self._memory, TIMESTAMPS_OFFSET))


class TimestampRecorder:
    """The worker's side of the timestamp file, which handlers use through `record_run`."""

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            self._memory = mmap.mmap(file.fileno(), 0)
        self._path = path
        self._lock = threading.Lock()
        self._passed_gate = False
        self._runs = itertools.count(1)
        self._slot = 0

    def __call__(self, number: int) -> None:
        """Record that the job is running now."""
        if not self._passed_gate:
            self._wait_at_gate()
        INT64.pack_into(self._memory, TIMESTAMPS_OFFSET + INT64.size * number, time.monotonic_ns())
        with self._lock:  # or a thread that was held up would write an old count over a newer one
            INT64.pack_into(self._memory, self._slot, next(self._runs))

    def _wait_at_gate(self) -> None:
        """Claim a counter slot and wait for the gate to open. This deliberately blocks an event loop."""
        with self._lock:
            if not self._passed_gate:
                self._slot = COUNTS_OFFSET + INT64.size * self._claim_slot()
                while not INT64.unpack_from(self._memory, 0)[0]:
                    time.sleep(POLL_SECONDS)
                self._passed_gate = True

    def _claim_slot(self) -> int:
        for slot in range(MAX_PROCESSES):
            try:
                (ready_marker_dir(self._path) / str(slot)).touch(exist_ok=False)
            except FileExistsError:
                continue
            return slot
        raise RuntimeError(f"More than {MAX_PROCESSES} processes run jobs of one benchmark.")


def ready_marker_dir(path: Path) -> Path:
    """Return the folder in which each process leaves a file when it comes to the gate."""
    return path.with_name(f"{path.name}.arrivals")


def record_run(number: int) -> None:
    """Record that the job is running now. Most benchmark handlers do nothing else."""
    _get_recorder()(number)


_lock = threading.Lock()
_cached_recorder: TimestampRecorder | None = None


def _get_recorder() -> TimestampRecorder:
    global _cached_recorder
    if _cached_recorder is None:
        with _lock:
            _cached_recorder = _cached_recorder or TimestampRecorder(Path(os.environ[TIMESTAMPS_ENV]))
    return _cached_recorder
