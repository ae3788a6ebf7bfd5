"""Signals and command lines, which differ between Windows and POSIX."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from typing import NoReturn

#: Whether one process can freeze another, or ask it to stop.
HAS_SIGNALS = sys.platform != "win32"

#: With this number ``os.kill`` ends a process at once. It is SIGKILL, and on Windows the exit code.
KILL_SIGNAL = 9

if sys.platform == "win32":
    KILLED_LABEL = "Killed"
    OTHER_PORT_HINT = "--port 8001"
    POSTGRES_HINT = (
        "Set DATABASE_URL to postgres://user:password@localhost:5432/name, and run the demo again."
    )

    def exec_command(command: list[str]) -> NoReturn:
        """Run a program and exit with its status. On Windows, ``exec`` would return to the prompt early."""
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, lambda *_: None)  # the child gets the console's signal too
        sys.exit(subprocess.call(command, stdout=sys.stdout, stderr=sys.stderr))

    def format_command(arguments: list[str]) -> str:
        """Return a command line."""
        return subprocess.list2cmdline(arguments)

else:
    KILLED_LABEL = "SIGKILL"
    OTHER_PORT_HINT = "make shop PORT=8001"
    POSTGRES_HINT = "DATABASE_URL=postgres://user:password@localhost:5432/name make demo"

    def exec_command(command: list[str]) -> NoReturn:
        """Replace this process with a program."""
        os.execv(command[0], command)  # noqa: S606

    def format_command(arguments: list[str]) -> str:
        """Return a command line."""
        return shlex.join(arguments)
