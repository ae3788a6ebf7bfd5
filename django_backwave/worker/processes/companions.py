"""The programs of ``--with``, such as a web server, which run beside the workers and end with them.

They keep our terminal and our process group, so that a debugger can read the keyboard. That leaves no group
to signal, and a script without ``exec`` passes no signal on. So whatever a process leaves behind is stopped
in its turn.
"""

import math
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

from django.core.management.base import CommandError

from django_backwave import system
from django_backwave.logs import get_logger
from django_backwave.worker import clock
from django_backwave.worker.processes.child import how_ended

logger = get_logger("worker")

#: The least seconds from SIGTERM to the kill. gunicorn gives its requests 30.
KILL_AFTER = 35.0


class Companion(NamedTuple):
    """A program's name as it was typed, and its command line."""

    name: str
    command: list[str]


class Companions:
    """Starts and stops the programs. None is started again: whoever has started us starts all again."""

    def __init__(self, companions: Sequence[Companion] = ()) -> None:
        self.code = 0  # the exit code that their ends call for
        self._companions = companions
        self._processes: dict[subprocess.Popen[bytes], str] = {}
        self._living: dict[int, set[int]] = {}  # the processes to wait for, each with its children
        self._kill_at = math.inf

    def start(self) -> None:
        """Start them. Raises CommandError."""
        for name, command in self._companions:
            try:
                process = system.start_tied(command)
            except OSError as error:
                self.kill()
                raise CommandError(f"--with can't start {name!r}: {error.strerror}.") from error
            self._processes[process], self._living[process.pid] = name, set()

    @property
    def are_running(self) -> bool:
        """Whether any of their processes ran at the last look."""
        return bool(self._living)

    def look(self) -> bool:
        """Stop what has been left behind, kill what is overdue, and return whether a program has ended.

        Ctrl-C ends the programs too, so call this before you ask whether a signal has come.
        """
        if self._living and clock.monotonic() >= self._kill_at:
            self._kill_at, self.code = math.inf, self.code or 1
            logger.error("action=companion_killed: a program of --with had not ended in time after SIGTERM")
            self.kill()
        for pid in list(self._living):
            children = system.children_of(pid)  # first, because they get another parent at its end
            if self._runs(pid):
                self._living[pid] = children
                continue
            for left in filter(self._runs, self._living.pop(pid)):
                self._living[left] = system.children_of(left)
                system.terminate(left)
        return any(process.returncode is not None for process in self._processes)

    def stop(self, *, asked: bool, at_least: float = 0.0) -> None:
        """Send SIGTERM. Unless somebody has ``asked`` for the stop, a program that has ended is a failure."""
        self._kill_at = clock.monotonic() + max(at_least, KILL_AFTER)
        for process, name in self._processes.items():
            if (code := process.returncode) is not None and not asked:
                logger.critical("action=companion_ended program=%s %s: all stops", name, how_ended(code))
                self.code = self.code or (code if 0 < code < 256 else 1)
            system.pass_on_stop(process, was_signalled=asked)

    def kill(self) -> None:
        """Kill them with their descendants. Safe in a signal handler."""
        left = list(self._living)
        while left:
            pid = left.pop()
            left += system.children_of(pid)
            system.kill(pid)

    def _runs(self, pid: int) -> bool:
        for process in self._processes:
            if process.pid == pid:
                return process.poll() is None
        return system.is_running(pid)
