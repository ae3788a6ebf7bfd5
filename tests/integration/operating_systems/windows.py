"""A console and its keys on Windows. `posix.py` has the same names."""

import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

from django_backwave.system.windows_subprocesses import ProcessWatch, RunnerSubprocesses
from tests.support.processes import WAIT_TIMEOUT

KEYBOARD = Path(__file__).with_name("keyboard.py")


class Console:
    """A command, which is `first`, in a console without a window."""

    def __init__(self, line: list[str], **options) -> None:
        # Whoever has started the tests may have turned Ctrl-C off, and children inherit that.
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        flags = subprocess.CREATE_NO_WINDOW
        self.first = subprocess.Popen(line, stdin=subprocess.DEVNULL, creationflags=flags, **options)
        self._all = RunnerSubprocesses(self.first.pid)

    def press(self, key: str) -> None:
        """Only a process of that console can do it, and we would have to leave ours."""
        line = [sys._base_executable, "-IS", KEYBOARD, str(self.first.pid), key]
        flags = subprocess.DETACHED_PROCESS
        done = subprocess.run(line, creationflags=flags, capture_output=True, timeout=WAIT_TIMEOUT)
        assert done.returncode == 0 or self.first.poll() is not None, done.stderr

    def close(self) -> None:
        """Kill what is left."""
        self._all.kill_with_runner(self.first.wait)
        self._all.close()


class Process(ProcessWatch):
    """A process that need not be our child."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self._pid = pid

    def kill(self) -> None:
        """Do as `taskkill /F` does."""
        os.kill(self._pid, signal.SIGTERM)


def write_script(path: Path) -> Path:
    """Write a program that prints its argument and exits with 7, and return its file."""
    path = path.with_suffix(".cmd")
    path.write_text("@echo got %1\n@exit 7\n")
    return path
