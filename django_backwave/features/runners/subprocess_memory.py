"""Measures the memory of the subprocesses that a runner has started."""

from django_backwave import system


class SubprocessMemoryMeter:
    """Counts a subprocess only from its second reading: before its exec, it shows all the runner's memory."""

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def read(self, programs: system.RunnerSubprocesses, *, room: int) -> int:
        """Return the subprocesses' memory in bytes.

        A cheap estimate is returned if it is at most ``room``. Otherwise the result is exact, and excludes
        shared pages.
        """
        found = programs.pids()
        known, self._seen = found & self._seen, found
        size = sum(map(system.resident_bytes_of, known))
        return size if size <= room else sum(map(system.private_bytes_of, known))
