"""Finds and kills the programs that a runner has started, on Linux and macOS.

All are stopped first. A program that saw its pipe close would take half of its input for the whole. The
kernel wakes a stopped process group when its parent dies, with a SIGHUP that it may ignore. So a group is
killed before its parent.
"""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from django_backwave.system.linux import Stat, signal_when_cut

#: At this signal a runner writes its stack and dies. A handler that caught it would go on, so we take a
#: real-time signal, which programs hardly use, where the system has one.
STACK_SIGNAL: int | None = signal.SIGRTMIN + 9 if sys.platform == "linux" else signal.SIGUSR2

#: At this signal it raises ``Stopped`` in its handler. Only on Linux.
UNWIND_SIGNAL: int | None = signal.SIGRTMIN + 10 if sys.platform == "linux" else None


class Programs:
    """The other processes of a runner's session. Some leave its group, as timeout(1) does.

    macOS doesn't list them, so there only ``kill_with_runner`` reaches those of its group.
    """

    def __init__(self, runner: int, tether: int) -> None:
        """``tether``: a pipe that the runner has inherited, and whose other end closes at our death.

        All are killed then. The runner's guard does that too, but not while a handler keeps the interpreter
        lock. Raises OSError.
        """
        self._runner = runner
        signal_when_cut(tether, -runner, signal.SIGKILL)

    def pids(self) -> set[int]:
        """Return their ids, with those of descendants that have left the session."""
        return _with_descendants(_session(self._runner)) - {self._runner}

    def any_started(self, *, since: float) -> bool:
        """Whether one of them has started since an instant of ``time.monotonic``."""
        for pid in _session(self._runner) - {self._runner}:
            with suppress(OSError):
                stat = Stat.of(pid)
                born = (stat.started + 1) / os.sysconf("SC_CLK_TCK")
                # The clocks are read in this order so that a pause between them can't hide a program.
                ahead = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
                if not stat.is_dead and born >= since + ahead:
                    return True
        return False

    def kill(self) -> None:
        """Kill them, and not the runner."""
        frozen = _freeze(self._runner)
        for group in _groups_before_their_parents(frozen):
            if group != self._runner:
                _signal_group(group, signal.SIGKILL)
        _send(signal.SIGKILL, frozen)

    def kill_with_runner(self, wait: Callable[[], object]) -> None:
        """Kill them and the runner. ``wait`` waits for the runner's end."""
        _signal_group(self._runner, signal.SIGSTOP)  # the handler must not see its programs end
        self.kill()
        _signal_group(self._runner, signal.SIGKILL)
        self.kill()  # the programs that it has started meanwhile
        wait()
        end = time.monotonic() + 1.0
        # Only a worker that is PID 1 inherits the programs, and must reap them.
        with suppress(ChildProcessError):
            while time.monotonic() < end:
                if not os.waitpid(-self._runner, os.WNOHANG)[0]:
                    time.sleep(0.005)

    def signal_runner(self, number: int, send: Callable[[int], object]) -> None:
        """Give the runner its last signal by ``send``, so that no program sees it react."""
        if number == STACK_SIGNAL:
            # Programs in the runner's own group stay stopped when it dies. Its end would wake the others.
            groups = _groups_before_their_parents(_freeze(self._runner))
            if all(group == self._runner for group in groups):
                send(number)
                return
        send(signal.SIGSTOP)  # the handler must not see its programs end
        self.kill()
        send(number)
        send(signal.SIGCONT)

    def close(self) -> None:
        """Let go of them, after ``kill_with_runner``."""


def _signal_group(group: int, number: signal.Signals) -> None:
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
