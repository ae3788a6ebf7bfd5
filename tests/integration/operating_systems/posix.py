"""A console and its keys on Linux and macOS: a process group, and signals to all of it."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.support.processes import is_alive

# There is no Ctrl-Break. The other way to ask for a stop stands in for it.
SIGNALS = {"Ctrl-C": signal.SIGINT, "Ctrl-Break": signal.SIGTERM}


class Console:
    """A command, which is `first`, and all that it starts."""

    def __init__(self, line: list[str], **options) -> None:
        self.first = subprocess.Popen(line, stdin=subprocess.DEVNULL, start_new_session=True, **options)

    def press(self, key: str) -> None:
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of dead processes
            os.killpg(self.first.pid, SIGNALS[key])

    def close(self) -> None:
        """Kill what is left."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.first.pid, signal.SIGKILL)
        self.first.wait()


class Process:
    """A process that need not be our child."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    @property
    def has_exited(self) -> bool:
        return not is_alive(self._pid)

    def kill(self) -> None:
        os.kill(self._pid, signal.SIGKILL)


def write_script(path: Path) -> Path:
    """Write a program that prints its argument and exits with 7, and return its file."""
    path.write_text("#!/bin/sh\nprintf 'got %s\\n' \"$1\"\nexit 7\n")
    path.chmod(0o755)
    return path
