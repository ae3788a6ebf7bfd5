"""CPU time of other processes, as Linux accounts for it: to the nanosecond while they live."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

#: The environment variable that tells a client which process is the database server.
SERVER = "BENCH_SERVER_PID"


def seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants, with all threads and children that ended.

    Raises OSError if there is no such process.
    """
    while True:
        # A child that is reaped meanwhile moves into its parent's account, and would count twice or never.
        living, ended = children(pid), _of_ended_children(pid)
        total = _own(pid) + ended
        for child in living:
            with suppress(OSError):
                total += seconds(child)
        if _of_ended_children(pid) == ended and living <= children(pid):
            return total


def machine_ticks() -> tuple[int, int]:
    """Return the clock ticks for which the machine's CPUs have been busy so far, and all their ticks."""
    fields = Path("/proc/stat").read_text().split()[1:9]
    user, nice, system, idle, iowait, irq, softirq, steal = map(int, fields)
    busy = user + nice + system + irq + softirq + steal
    return busy, busy + idle + iowait


def parent(pid: int) -> int:
    """Return the process that has started this one."""
    return int(_stat(pid)[1])


def _own(pid: int) -> float:
    # The clock that clock_getcpuclockid(3) returns, which Python does not offer.
    return time.clock_gettime((~pid << 3) | 2)


def _of_ended_children(pid: int) -> float:
    return sum(map(int, _stat(pid)[13:15])) / os.sysconf("SC_CLK_TCK")


def children(pid: int) -> set[int]:
    """Return the processes that this one has started and not yet reaped."""
    if not Path("/proc/thread-self/children").exists():
        raise RuntimeError("This kernel does not list the children of a process, so their time is unknown.")
    found: set[int] = set()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has ended
            found.update(map(int, (thread / "children").read_text().split()))
    return found


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name, which may hold anything."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
