"""Measures the memory of the programs that a runner has started."""

from django_backwave import system


class Meter:
    """Counts a program from its second look on: until its exec, it shows all of the runner's memory."""

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def read(self, programs: system.Programs, *, room: int) -> int:
        """Return the programs' bytes. Only above ``room`` is that exact, and without their shared pages."""
        found = programs.pids()
        known, self._seen = found & self._seen, found
        size = sum(map(system.resident_of, known))
        return size if size <= room else sum(map(system.private_of, known))
