"""Read the CPU time of other processes on Linux. Running processes have nanosecond resolution."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

#: The environment variable that tells a client which process is the database server.
SERVER_PID_ENV = "BENCH_SERVER_PID"


def process_tree_seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants, with all threads and children that ended.

    Raises OSError if there is no such process.
    """
    while True:
        # Retry if a child is reaped during the read. Its time moves to the parent, so it could be counted
        # twice or missed.
        living, ended = child_pids(pid), _reaped_children_seconds(pid)
        total = _own_seconds(pid) + ended
        for child in living:
            with suppress(OSError):
                total += process_tree_seconds(child)
        if _reaped_children_seconds(pid) == ended and living <= child_pids(pid):
            return total


def machine_ticks() -> tuple[int, int]:
    """Return the clock ticks for which the machine's CPUs have been busy so far, and all their ticks."""
    fields = Path("/proc/stat").read_text().split()[1:9]
    user, nice, system, idle, iowait, irq, softirq, steal = map(int, fields)
    busy = user + nice + system + irq + softirq + steal
    return busy, busy + idle + iowait


def parent_pid(pid: int) -> int:
    """Return the process that has started this one."""
    return int(_read_stat_fields(pid)[1])


def _own_seconds(pid: int) -> float:
    # The clock that clock_getcpuclockid(3) returns, which Python does not offer.
    return time.clock_gettime((~pid << 3) | 2)


def _reaped_children_seconds(pid: int) -> float:
    return sum(map(int, _read_stat_fields(pid)[13:15])) / os.sysconf("SC_CLK_TCK")


def child_pids(pid: int) -> set[int]:
    """Return the processes that this one has started and not yet reaped."""
    if not Path("/proc/thread-self/children").exists():
        raise RuntimeError("This kernel does not list the children of a process, so their time is unknown.")
    found: set[int] = set()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has ended
            found.update(map(int, (thread / "children").read_text().split()))
    return found


def _read_stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name, which may hold anything."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
