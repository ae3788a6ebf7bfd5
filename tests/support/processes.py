"""Real processes for tests: workers that are started, listened to, signalled, and always cleaned up.

    with worker("--poll", "0.1") as process:
        process.wait_for("action=worker_started")
        process.send(signal.SIGKILL)

They use the very database of the running test; see `tests/support/databases.py`.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support import fork_server, subprocess_coverage
from tests.support.databases import child_environment
from tests.support.fork_server import MANAGE_PY

# Seconds until whatever a test waits for counts as never to come. On a busy machine a process may take half a
# minute to start; what a test tells apart by time must differ by far more.
WAIT_TIMEOUT = 90.0
# Seconds between two looks at a condition. They grow, for each look takes the processor from what is awaited.
FIRST_PAUSE, LONGEST_PAUSE = 0.005, 0.1

#: A handler's program for `sh -c`. It writes its process id, and waits unless the file `go` exists.
WAITING_SHELL_SCRIPT = "echo $$ >> program; test -e go || exec sleep 600"


def wait_until[T](condition: Callable[[], T], *, deadline: float = WAIT_TIMEOUT, what: object = "") -> T:
    """Look at a condition until it is true, and return what it gave; fail after some seconds.

    `what` is shown then; a callable is asked only at that time.
    """
    end = time.monotonic() + deadline
    pause = FIRST_PAUSE
    while not (value := condition()):
        if time.monotonic() > end:
            told = what() if callable(what) else what or condition
            raise AssertionError(f"not within {deadline} seconds: {told}")
        threading.Event().wait(pause)
        pause = min(LONGEST_PAUSE, pause * 1.3)
    return value


def is_alive(pid: int) -> bool:
    """Say whether a process runs. One that has ended does not, even where nobody reaps it."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return not Path("/proc/self").exists()


def _start_process(
    command: list[str], environment: dict[str, str], stderr: int
) -> subprocess.Popen[bytes] | fork_server.ForkedProcess:
    """Start a command; one of the test project's own is forked, if that can be."""
    own, arguments = command[:2], command[2:]
    if own == [sys.executable, str(MANAGE_PY)]:
        forked = fork_server.start(arguments, environment, stderr)
        if forked is not None:
            return forked
    nothing = subprocess.DEVNULL
    return subprocess.Popen(command, env=environment, stdin=nothing, stdout=nothing, stderr=stderr)


class Process:
    """A child process and what it has written to its standard error so far, line by line."""

    def __init__(self, command: list[str], environment: dict[str, str]) -> None:
        self.lines: list[str] = []
        ours, theirs = os.pipe()
        try:
            self._process = _start_process(command, {**environment, "PYTHONUNBUFFERED": "1"}, theirs)
        except BaseException:
            os.close(ours)
            raise
        finally:
            os.close(theirs)
        self.pid = self._process.pid
        self._reader = threading.Thread(target=self._read, args=(ours,), daemon=True)
        self._reader.start()

    def lines_with(self, *parts: str) -> list[str]:
        """Return the lines that hold all of these parts."""
        return [line for line in list(self.lines) if all(part in line for part in parts)]

    def wait_for(self, *parts: str, deadline: float = WAIT_TIMEOUT) -> str:
        """Wait for a line that holds all of these parts, and return it."""
        wait_until(
            lambda: self.lines_with(*parts) or self._has_ended(),
            deadline=deadline,
            what=lambda: f"a line with {parts} in:\n{self}",
        )
        self._reader_is_done()
        found = self.lines_with(*parts)
        assert found, f"the process ended without a line with {parts}:\n{self}"
        return found[0]

    def send(self, number: signal.Signals) -> None:
        """Send a signal."""
        self._process.send_signal(number)

    def send_until_exit(self, number: signal.Signals) -> None:
        """Send a signal again and again until the process has ended."""

        def sent() -> bool:
            self.send(number)
            return not self.running

        wait_until(sent, what=self)

    @property
    def running(self) -> bool:
        """Whether the process has not ended yet."""
        return self._process.poll() is None

    @property
    def code(self) -> int | None:
        """How it ended, None if it has not yet; a signal is negative."""
        return self._process.poll()

    def wait(self, deadline: float = WAIT_TIMEOUT) -> int:
        """Wait for the end, with everything read, and return the exit code; a signal is negative."""
        try:
            code = self._process.wait(deadline)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the process has not ended in {deadline} seconds:\n{self}") from None
        self._reader.join(WAIT_TIMEOUT)
        return code

    def end(self) -> None:
        """Kill the process if it still runs, even if it is stopped."""
        if subprocess_coverage.ACTIVE and self.running:
            self._process.send_signal(subprocess_coverage.SAVE_AND_DIE)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(subprocess_coverage.TIME_TO_SAVE)
        if self.running:
            self._process.kill()
        self._process.wait(WAIT_TIMEOUT)
        self._reader.join(WAIT_TIMEOUT)

    def __str__(self) -> str:
        return "".join(self.lines) or "(it has said nothing)"

    def _read(self, pipe: int) -> None:
        """Read the pipe and close it. An orphan may keep its other end open long after the test."""
        with open(pipe, errors="backslashreplace") as stderr:
            for line in stderr:
                self.lines.append(line)

    def _has_ended(self) -> bool:
        return not self.running

    def _reader_is_done(self) -> None:
        if not self.running:
            self._reader.join(WAIT_TIMEOUT)


@contextmanager
def running_command(
    *arguments: str, overrides: dict[str, Any] | None = None, **environment: str
) -> Iterator[Process]:
    """Run a management command of the test project in a process of its own.

    `overrides` has other values for the package's constants, by dotted path. It is for workers whose settings
    build on `tests.worker.settings`.
    """
    if overrides:
        environment["BACKWAVE_TEST_OVERRIDES"] = json.dumps(overrides)
    process = Process([sys.executable, str(MANAGE_PY), *arguments], child_environment(**environment))
    try:
        yield process
    except BaseException as error:
        error.add_note(f"--- {' '.join(arguments)}, process {process.pid} ---\n{process}")
        raise
    finally:
        process.end()


@contextmanager
def worker(*arguments: str, **environment: Any) -> Iterator[Process]:
    """Run a worker, and wait until it has started."""
    with running_command("backwave_worker", *arguments, **environment) as process:
        process.wait_for("action=worker_started")
        yield process


def run_command(*arguments: str, deadline: float = WAIT_TIMEOUT, **environment: Any) -> Process:
    """Run a management command to its end, and return the process."""
    with running_command(*arguments, **environment) as process:
        process.wait(deadline)
        return process


def run_in_terminal(*arguments: str, **environment: str) -> list[str]:
    """Run a management command to its end with a terminal as its output, and return its lines."""
    ours, theirs = os.openpty()
    line, output = [sys.executable, str(MANAGE_PY), *arguments], b""
    with subprocess.Popen(
        line, env=child_environment(**environment), stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs
    ):
        os.close(theirs)
        with suppress(OSError):  # how Linux tells of the end
            while data := os.read(ours, 65_536):
                output += data
    os.close(ours)
    return output.decode().splitlines()


def append_line(path: str | Path, line: str) -> None:
    """Append one line to a file, whole, whoever else writes to it; for journals of handlers."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(file, f"{line}\n".encode())
    finally:
        os.close(file)


def read_journal(path: str | Path) -> list[str]:
    """Return the lines of a journal; a file that is not there yet has none."""
    path = Path(path)
    return path.read_text().splitlines() if path.exists() else []
