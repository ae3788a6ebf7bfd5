"""Measures the memory of the subprocesses that a runner has started."""

from django_backwave import system


class SubprocessMemoryMeter:
    """Measures the memory of a runner's subprocesses.

    A subprocess counts only from the second time it is seen. Between its fork and its exec, it would appear
    to use as much memory as the runner.
    """

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def read(self, subprocesses: system.RunnerSubprocesses, *, bytes_left: int) -> int:
        """Return the subprocesses' memory in bytes.

        The sum of their resident sizes is cheap to read, and is returned if it is at most ``bytes_left``.
        Otherwise the slower, exact figure is returned, which excludes shared pages.
        """
        found = subprocesses.pids()
        known, self._seen = found & self._seen, found
        size = sum(map(system.resident_bytes_of, known))
        return size if size <= bytes_left else sum(map(system.private_bytes_of, known))
