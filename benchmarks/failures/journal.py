"""A file in which a trial notes when its failure begins, and the handlers note when they start and end.

It is outside the database, so neither an outage nor a rollback changes it.
"""

from __future__ import annotations

import time
from pathlib import Path

#: The numbers of a trial's jobs. Each adds one row to the table `ledger`.
WRITES_FIRST, WRITES_LAST, LONG_JOB = JOB_NUMBERS = (0, 1, 2)
#: A job that is enqueued later, to show that a worker still takes jobs.
CONTROL_JOB = 3
#: How long after the start of the failure the short jobs and the long job end. Every repeat is short.
SHORT_SECONDS, LONG_SECONDS = 5, 90

FAILURE, START, END = "failure", "start", "end"


class Journal:
    """The journal in a trial's folder. Its timestamps are those of the machine's monotonic clock."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "journal"
        self._path.touch()

    def record(self, event: str, job: int | None = None) -> None:
        """Append an event."""
        with self._path.open("a") as file:
            file.write(f"{event} {job} {time.monotonic()}\n")

    def timestamps(self, event: str, job: int | None = None) -> list[float]:
        """Return each time at which the event happened."""
        complete_lines = self._path.read_text().split("\n")[:-1]
        return [float(line.split()[2]) for line in complete_lines if line.startswith(f"{event} {job} ")]

    def recorded_for_all_jobs(self, event: str) -> bool:
        """Return whether the event has happened to each of the trial's jobs."""
        return all(self.timestamps(event, job) for job in JOB_NUMBERS)
