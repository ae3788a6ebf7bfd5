"""Tells whether a process that is not our child still runs. Only for Linux."""

import os
from contextlib import suppress


class Life:
    """It keeps the process's file open, so a later process with the same id is not taken for it."""

    def __init__(self, pid: int) -> None:
        self._stat: int | None = None
        with suppress(FileNotFoundError, ProcessLookupError):
            self._stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY)

    @property
    def is_over(self) -> bool:
        """Whether all of its threads have ended."""
        if self._stat is None:
            return True
        try:
            fields = os.pread(self._stat, 1024, 0).rpartition(b")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            return True
        return fields[0] in (b"Z", b"X") and int(fields[17]) <= 1

    def close(self) -> None:
        """Close the file."""
        if self._stat is not None:
            os.close(self._stat)
            self._stat = None
