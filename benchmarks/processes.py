"""Start, measure and stop worker processes. A watchdog kills them if the harness dies."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from benchmarks import cpu
from benchmarks.environment import PYTHON
from benchmarks.paths import ROOT

#: Seconds that a worker gets for a graceful shutdown.
SHUTDOWN_TIMEOUT = 10.0

#: The environment variable that names another folder to take django_backwave from.
SOURCE_ENV = "BENCH_SOURCE"

# Each input line lists the current process groups. When the harness exits, the last list is killed.
WATCHDOG_SCRIPT = 'while read -r line; do groups=$line; done; [ -z "$groups" ] || kill -s KILL -- $groups'


class Workers:
    """Processes that run jobs; use it as a context manager. Their output goes to one file."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self._running: list[subprocess.Popen[bytes]] = []
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", WATCHDOG_SCRIPT],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop()
        finally:
            self._watchdog.communicate()

    def start(self, arguments: Sequence[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start `python arguments…` of the contestants' environment, in a process group of its own."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                [PYTHON, "-P", *arguments],
                env=child_environment(environment),
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._running.append(process)
        self._update_watchdog()
        return process

    def first(self) -> subprocess.Popen[bytes]:
        """Return the worker that was started first."""
        return self._running[0]

    def wait(self, seconds: float) -> None:
        """Wait until all have ended by themselves; raise RuntimeError if one fails."""
        for process in self._running:
            if process.wait(seconds):
                raise RuntimeError(f"A worker ended with code {process.returncode}:\n{self.log_tail()}")

    def raise_if_dead(self) -> None:
        """Raise RuntimeError, with the end of the log, if a worker has ended by itself."""
        for process in self._running:
            if process.poll() is not None:
                raise RuntimeError(f"A worker ended with code {process.returncode}:\n{self.log_tail()}")

    def log_tail(self) -> str:
        """Return the end of the workers' log."""
        return self._log.read_text(errors="replace")[-3000:] if self._log.exists() else ""

    def memory_usage(self, timestamps: Path | None = None) -> list[tuple[float, float]]:
        """Return, for each worker with its children, the resident memory at its peak and now, in MB.

        ``timestamps``: a memory-mapped file to exclude.
        """
        return [resident_memory(process.pid, timestamps) for process in self._running]

    def cpu_seconds(self) -> float:
        """Return the CPU time that all workers have taken so far, with their children."""
        return sum(cpu.process_tree_seconds(process.pid) for process in self._running)

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        """End one worker and its children by SIGKILL."""
        _kill_group(process)
        self._running.remove(process)
        self._update_watchdog()

    def stop(self) -> None:
        """Stop all workers with SIGTERM, and kill those that exceed the timeout."""
        for process in self._running:
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + SHUTDOWN_TIMEOUT
        for process in self._running:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            _kill_group(process)
        self._running.clear()
        self._update_watchdog()

    def kill_all(self) -> None:
        """Kill all workers with SIGKILL, without waiting for a graceful shutdown."""
        for process in list(self._running):
            self.kill(process)

    def _update_watchdog(self) -> None:
        groups = " ".join(f"-{process.pid}" for process in self._running)
        self._watchdog.stdin.write(f"{groups}\n".encode())
        self._watchdog.stdin.flush()


def run_python(arguments: Sequence[str], environment: Mapping[str, str], *, timeout: float) -> str:
    """Run Python in the benchmark virtualenv, wait for it, and return its stdout.

    Raises RuntimeError with its stderr if it fails, or subprocess.TimeoutExpired.
    """
    done = subprocess.run(
        [PYTHON, "-P", *arguments],
        env=child_environment(environment),
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"{' '.join(arguments)} failed:\n{done.stderr[-3000:]}")
    return done.stdout


def use_package_from(checkout: Path, temporary_folder: Path) -> None:
    """Make subprocesses import django_backwave from another checkout.

    Only a link to the package goes on their path, because that checkout's `benchmarks` would hide ours.
    """
    link = temporary_folder / "source" / "django_backwave"
    link.parent.mkdir()
    link.symlink_to(checkout / "django_backwave")
    os.environ[SOURCE_ENV] = str(link.parent)


def child_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a subprocess's environment, without inherited BACKWAVE_* and PG* variables."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("BACKWAVE_", "PG"))}
    # Pip has compiled the rivals. Without .pyc files, only our package would be compiled in each process.
    kept.pop("PYTHONDONTWRITEBYTECODE", None)
    # Python runs with -P, or the working directory would take precedence over PYTHONPATH.
    source = kept.get(SOURCE_ENV, "")
    return {
        **kept,
        "PYTHONPATH": os.pathsep.join(filter(None, (source, str(ROOT)))),
        "DJANGO_SETTINGS_MODULE": "benchmarks.project.settings",
        **environment,
    }


def resident_memory(leader: int, timestamps: Path | None = None) -> tuple[float, float]:
    """Return the resident memory of a process and its descendants, at its peak and now, in MB.

    ``timestamps``: a memory-mapped file to exclude, because it belongs to the harness.
    """
    peak = now = 0
    for pid in process_group_pids(leader):
        with suppress(OSError):
            fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
            ours = 0 if timestamps is None else _mapped_kilobytes(pid, timestamps)
            peak += int(fields.get("VmHWM", "0 kB").split()[0]) - ours
            now += int(fields.get("VmRSS", "0 kB").split()[0]) - ours
    return peak / 1024, now / 1024


def _mapped_kilobytes(pid: int, file: Path) -> int:
    """Return how much of a file a process holds in memory, in kB."""
    inside, total = False, 0
    for line in Path(f"/proc/{pid}/smaps").read_text().splitlines():
        name, _, value = line.partition(":")
        if " " in name:  # the head of a mapping, with addresses, rights and the file's path
            inside = line.endswith(str(file))
        elif inside and name == "Rss":
            total += int(value.split()[0])
    return total


def process_group_pids(leader: int) -> list[int]:
    """Return the processes in the group of `leader`."""
    found = []
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            with suppress(OSError, ProcessLookupError):
                if os.getpgid(int(folder.name)) == leader:
                    found.append(int(folder.name))
    return found


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
