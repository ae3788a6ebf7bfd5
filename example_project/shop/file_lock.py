"""An exclusive lock on a file, on Windows and POSIX."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

if sys.platform == "win32":
    import msvcrt

    @contextmanager
    def open_locked(path: Path) -> Iterator[int]:
        """Open a file for appending, with an exclusive lock."""
        file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_BINARY, 0o600)
        try:
            while not _try_lock(file):
                time.sleep(0.005)
            try:
                yield file
            finally:
                os.lseek(file, 0, os.SEEK_SET)
                msvcrt.locking(file, msvcrt.LK_UNLCK, 1)
        finally:
            os.close(file)

    def _try_lock(file: int) -> bool:
        try:
            msvcrt.locking(file, msvcrt.LK_NBLCK, 1)  # the blocking mode retries only once a second
        except PermissionError:
            return False
        return True

else:
    import fcntl

    @contextmanager
    def open_locked(path: Path) -> Iterator[int]:
        """Open a file for appending, with an exclusive lock."""
        file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield file
        finally:
            os.close(file)  # this also releases the lock
