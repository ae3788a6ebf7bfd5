"""File locks, signals and command lines, which differ between Windows and POSIX."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

#: Whether one process can freeze another, or ask it to stop.
HAS_SIGNALS = sys.platform != "win32"

#: With this number ``os.kill`` ends a process at once. It is SIGKILL, and on Windows the exit code.
KILL_SIGNAL = 9

if sys.platform == "win32":
    import msvcrt

    KILLED_LABEL = "Killed"
    OTHER_PORT_HINT = "--port 8001"
    POSTGRES_HINT = (
        "Set DATABASE_URL to postgres://user:password@localhost:5432/name, and run the demo again."
    )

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

    def exec_command(command: list[str]) -> NoReturn:
        """Run a program and exit with its status. On Windows, ``exec`` would return to the prompt early."""
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, lambda *_: None)  # the child gets the console's signal too
        sys.exit(subprocess.call(command, stdout=sys.stdout, stderr=sys.stderr))

    def format_command(arguments: list[str]) -> str:
        """Return a command line."""
        return subprocess.list2cmdline(arguments)

else:
    import fcntl

    KILLED_LABEL = "SIGKILL"
    OTHER_PORT_HINT = "make shop PORT=8001"
    POSTGRES_HINT = "DATABASE_URL=postgres://user:password@localhost:5432/name make demo"

    @contextmanager
    def open_locked(path: Path) -> Iterator[int]:
        """Open a file for appending, with an exclusive lock."""
        file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield file
        finally:
            os.close(file)  # this also releases the lock

    def exec_command(command: list[str]) -> NoReturn:
        """Replace this process with a program."""
        os.execv(command[0], command)  # noqa: S606

    def format_command(arguments: list[str]) -> str:
        """Return a command line."""
        return shlex.join(arguments)
