"""Restart a trial's workers when they exit, as systemd or Kubernetes would."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import count

from benchmarks import cpu
from benchmarks.harness import Sandbox
from benchmarks.processes import Workers

#: Seconds between a worker's exit and the start of its replacement.
RESTART_SECONDS = 5

type Process = subprocess.Popen[bytes]


class ProcessManager:
    """Keeps workers running, as long as `replace_exited` is called regularly."""

    def __init__(self, sandbox: Sandbox, workers: Workers) -> None:
        self._sandbox = sandbox
        self._workers = workers
        self._numbers = count()
        self._restarts_due: list[float] = []
        self.processes: list[Process] = []
        self.exit_codes: list[int] = []

    def start(self, workers: int) -> None:
        """Start additional workers."""
        for _ in range(workers):
            self.processes.append(self._sandbox.start_worker(self._workers, f"worker-{next(self._numbers)}"))

    def replace_exited(self) -> None:
        """Notice the workers that have exited, and start the replacements that are due."""
        now = time.monotonic()
        for process in [process for process in self.processes if process.poll() is not None]:
            self._workers.kill(process)  # for the children that it has left behind
            self.processes.remove(process)
            self.exit_codes.append(process.returncode)
            self._restarts_due.append(now + RESTART_SECONDS)
        self.start(sum(due <= now for due in self._restarts_due))
        self._restarts_due = [due for due in self._restarts_due if due > now]

    def kill_all(self) -> None:
        """End all workers and their children, frozen or not."""
        signal_with_children(self.processes, signal.SIGKILL)


def signal_with_children(processes: Iterable[Process], number: signal.Signals) -> None:
    """Signal workers and all their descendants, including those in process groups of their own."""
    pids = [pid for process in processes if process.poll() is None for pid in process_tree(process.pid)]
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def process_tree(pid: int) -> list[int]:
    """Return a process and its descendants, parents first."""
    try:
        children = cpu.child_pids(pid)
    except OSError:  # it has just exited
        return []
    return [pid, *(descendant for child in children for descendant in process_tree(child))]
