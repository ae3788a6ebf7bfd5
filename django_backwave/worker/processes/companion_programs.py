"""The subprocesses of ``--with``, such as a web server, which run beside the workers and stop with them.

They share this process's terminal and process group, so that a debugger can read the keyboard. As a result, a
program can't be stopped together with its children by signalling a group, and a shell script without ``exec``
doesn't forward signals either. So whenever such a process exits, this module stops its remaining children.
"""

import math
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

from django.core.management.base import CommandError

from django_backwave import system
from django_backwave.logs import get_logger
from django_backwave.worker import clock
from django_backwave.worker.processes.child import format_exit_code

logger = get_logger("worker")

#: A ``--with`` program is killed at the earliest this long after SIGTERM. That leaves room for gunicorn,
#: which gives its requests 30 seconds to finish.
KILL_AFTER_SECONDS = 35.0


class Companion(NamedTuple):
    """A program given with ``--with``: its name as it was typed, and its command line."""

    name: str
    command: list[str]


class Companions:
    """Starts and stops the programs of ``--with``. If one exits, the whole management command exits."""

    def __init__(self, companions: Sequence[Companion] = ()) -> None:
        self.code = 0  # the exit code that the whole command should return
        self._companions = companions
        self._processes: dict[subprocess.Popen[bytes], str] = {}
        self._living: dict[int, set[int]] = {}  # the processes to wait for, each with its children
        self._kill_at = math.inf

    def start(self) -> None:
        """Start all companions. Raises CommandError."""
        for name, command in self._companions:
            try:
                process = system.start_dependent_process(command)
            except OSError as error:
                self.kill()
                raise CommandError(f"--with can't start {name!r}: {error.strerror}.") from error
            self._processes[process], self._living[process.pid] = name, set()

    @property
    def are_running(self) -> bool:
        """Whether any companion or one of its descendants was running at the last poll."""
        return bool(self._living)

    def poll(self) -> bool:
        """Stop orphaned descendants, kill overdue processes, and return whether a companion has exited.

        Call this before checking for a stop signal. Ctrl-C reaches the programs too, and in the other order
        their exit could be seen before the signal, and be taken for a failure.
        """
        if self._living and clock.monotonic() >= self._kill_at:
            self._kill_at, self.code = math.inf, self.code or 1
            logger.error("action=companion_killed: a program of --with had not ended in time after SIGTERM")
            self.kill()
        for pid in list(self._living):
            children = system.children_of(pid)  # read first, because they are reparented when it exits
            if self._is_running(pid):
                self._living[pid] = children
                continue
            for orphan in filter(self._is_running, self._living.pop(pid)):
                self._living[orphan] = system.children_of(orphan)
                system.terminate(orphan)
        return any(process.returncode is not None for process in self._processes)

    def stop(self, *, asked: bool, at_least: float = 0.0) -> None:
        """Send SIGTERM to all programs, and schedule their kill for ``at_least`` seconds from now or later.

        ``asked`` is true if a user has requested the stop. If not, a program that has already exited is
        logged as a failure, and sets the exit code.
        """
        self._kill_at = clock.monotonic() + max(at_least, KILL_AFTER_SECONDS)
        for process, name in self._processes.items():
            if (code := process.returncode) is not None and not asked:
                logger.critical(
                    "action=companion_ended program=%s %s: all stops", name, format_exit_code(code)
                )
                self.code = self.code or (code if 0 < code < 256 else 1)
            system.ask_child_to_stop(process, was_signalled=asked)

    def kill(self) -> None:
        """Kill the companions and their descendants. Safe in a signal handler."""
        left = list(self._living)
        while left:
            pid = left.pop()
            left += system.children_of(pid)
            system.kill(pid)

    def _is_running(self, pid: int) -> bool:
        for process in self._processes:
            if process.pid == pid:
                return process.poll() is None
        return system.is_running(pid)
