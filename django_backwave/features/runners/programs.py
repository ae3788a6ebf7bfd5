"""Finds, measures and kills the programs that a runner has started.

All are stopped first. A program that saw its pipe close would take half of its input for the whole. The
kernel wakes a stopped process group when its parent dies, with a SIGHUP that it may ignore. So a group is
killed before its parent.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from django_backwave.features.runners.life import Stat
from django_backwave.worker.processes import memory


def kill(runner: int) -> None:
    """On Linux, kill the other processes of a runner's session. Some leave its group, as timeout(1) does."""
    frozen = _freeze(runner)
    for group in _groups_before_their_parents(frozen):
        if group != runner:
            signal_group(group, signal.SIGKILL)
    _send(signal.SIGKILL, frozen)


def freeze(runner: int) -> bool:
    """Stop a runner's programs, and return whether they will stay stopped if the runner dies.

    They will if all of them are in the runner's process group.
    """
    return all(group == runner for group in _groups_before_their_parents(_freeze(runner)))


def any_younger(runner: int, *, than: float) -> bool:
    """Whether one of a runner's programs has been running for less than so many seconds."""
    for pid in _session(runner) - {runner}:
        with suppress(OSError):
            stat = Stat.of(pid)
            born = (stat.started + 1) / os.sysconf("SC_CLK_TCK")
            if not stat.is_dead and time.clock_gettime(time.CLOCK_BOOTTIME) - born <= than:
                return True
    return False


class Meter:
    """Counts a program from its second look on: until its exec, it shows all of the runner's memory."""

    def __init__(self) -> None:
        self._seen: set[int] = set()

    def read(self, runner: int, *, room: int) -> int:
        """Return the programs' bytes. Only above ``room`` is that exact, and without their shared pages."""
        found = _with_descendants(_session(runner)) - {runner}
        known, self._seen = found & self._seen, found
        size = sum(map(memory.resident_of, known))
        return size if size <= room else sum(map(memory.private_of, known))


def signal_group(group: int, number: signal.Signals) -> None:
    """Send a signal to a process group, unless it is gone."""
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for zombies
        os.killpg(group, number)


def _freeze(runner: int) -> set[int]:
    frozen: set[int] = set()
    for _ in range(10):  # they may have forked meanwhile
        if not (found := _session(runner) - frozen - {runner}):
            break
        _send(signal.SIGSTOP, found)
        frozen |= found
    return frozen


def _groups_before_their_parents(pids: set[int]) -> list[int]:
    groups: set[int] = set()
    started_by: dict[int, int] = {}
    for pid in pids:
        with suppress(OSError):
            stat = Stat.of(pid)
            groups.add(stat.group)
            if stat.parent in pids and (above := os.getpgid(stat.parent)) != stat.group:
                started_by[stat.group] = above

    def depth(group: int) -> int:
        passed = set()
        while group in started_by and group not in passed:
            passed.add(group)
            group = started_by[group]
        return len(passed)

    return sorted(groups, key=depth, reverse=True)


def _send(number: signal.Signals, pids: set[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _with_descendants(pids: set[int]) -> set[int]:
    """Add the programs that have left the session, as a browser does under Playwright."""
    found, left = set(pids), list(pids)
    while left:
        with suppress(OSError):
            for children in Path(f"/proc/{left.pop()}/task").glob("*/children"):
                new = set(map(int, children.read_text().split())) - found
                found, left = found | new, [*left, *new]
    return found


def _session(leader: int) -> set[int]:
    """Return the processes of a session. Only Linux lists them."""
    found = set()
    with suppress(OSError):
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):
                if os.getsid(pid) == leader:
                    found.add(pid)
    return found
