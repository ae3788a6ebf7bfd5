"""Finds and kills the subprocesses that a runner has started, on Linux and macOS.

All of them are suspended with SIGSTOP before any is killed. Otherwise one could see its input pipe close, and
treat partial input as complete. When a suspended process group's parent dies, the kernel sends the group
SIGHUP and resumes it. The group may ignore SIGHUP and keep running, so a group is killed before its parent.
"""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from django_backwave.system.linux import ProcessStat, signal_on_pipe_close

#: This signal makes a runner write its stack and die. If a job's code caught the signal, the runner would
#: keep running. So where possible, this is a real-time signal that applications rarely use.
STACK_SIGNAL: int | None = signal.SIGRTMIN + 9 if sys.platform == "linux" else signal.SIGUSR2

#: This signal makes a runner raise ``Stopped`` in the job's handler. Linux only.
UNWIND_SIGNAL: int | None = signal.SIGRTMIN + 10 if sys.platform == "linux" else None


class RunnerSubprocesses:
    """Finds and kills a runner's subprocesses, by listing the runner's session.

    The process group would not do, because some programs leave it, as timeout(1) does. macOS can't list a
    session, so there only ``kill_with_runner`` works, and only for the runner's own process group.
    """

    def __init__(self, runner: int, tether: int) -> None:
        """Arrange for the runner's process group to be killed when this process dies. Raises OSError.

        ``tether`` is a pipe that the runner has inherited, whose other end this process holds. The runner's
        guard thread also kills the group, but it can't run while a handler holds the GIL.
        """
        self._runner = runner
        signal_on_pipe_close(tether, -runner, signal.SIGKILL)

    def pids(self) -> set[int]:
        """Return the subprocesses' ids, including descendants that have left the session."""
        return _with_descendants(_session_pids(self._runner)) - {self._runner}

    def any_started_after(self, *, since: float) -> bool:
        """Whether a running subprocess was started after ``since``, a value of ``time.monotonic``."""
        for pid in _session_pids(self._runner) - {self._runner}:
            with suppress(OSError):
                stat = ProcessStat.read(pid)
                born = (stat.started + 1) / os.sysconf("SC_CLK_TCK")
                # Convert ``since`` to the boot clock. Reading that clock first means that a pause between the
                # two reads makes ``ahead`` too small, so that no new subprocess is missed.
                ahead = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
                if not stat.is_dead and born >= since + ahead:
                    return True
        return False

    def kill(self) -> None:
        """Kill the subprocesses, but not the runner."""
        frozen = _suspend_session(self._runner)
        for group in _process_groups_children_first(frozen):
            if group != self._runner:
                _signal_group(group, signal.SIGKILL)
        _signal_each(signal.SIGKILL, frozen)

    def kill_with_runner(self, wait: Callable[[], object]) -> None:
        """Kill the subprocesses and the runner. ``wait`` must block until the runner has exited."""
        _signal_group(self._runner, signal.SIGSTOP)  # the handler must not see its subprocesses die
        self.kill()
        _signal_group(self._runner, signal.SIGKILL)
        self.kill()  # again, for any subprocesses that were started meanwhile
        wait()
        end = time.monotonic() + 1.0
        # If the worker is PID 1, it inherits the dead subprocesses, and must reap them.
        with suppress(ChildProcessError):
            while time.monotonic() < end:
                if not os.waitpid(-self._runner, os.WNOHANG)[0]:
                    time.sleep(0.005)

    def signal_runner(self, number: int, send: Callable[[int], object]) -> None:
        """Send the runner a signal that ends it, by calling ``send(number)``.

        Its subprocesses are suspended or killed first, so that none reacts to the runner's end.
        """
        if number == STACK_SIGNAL:
            # If all subprocesses are in the runner's own process group, suspending them is enough, because
            # they stay suspended when it dies. Other groups would resume, so they are killed below.
            groups = _process_groups_children_first(_suspend_session(self._runner))
            if all(group == self._runner for group in groups):
                send(number)
                return
        send(signal.SIGSTOP)  # the handler must not see its subprocesses die
        self.kill()
        send(number)
        send(signal.SIGCONT)

    def close(self) -> None:
        """Release resources after ``kill_with_runner``. On POSIX there are none."""


def _signal_group(group: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for zombies
        os.killpg(group, number)


def _suspend_session(runner: int) -> set[int]:
    frozen: set[int] = set()
    for _ in range(10):  # repeat, because a process may have forked meanwhile
        if not (found := _session_pids(runner) - frozen - {runner}):
            break
        _signal_each(signal.SIGSTOP, found)
        frozen |= found
    return frozen


def _process_groups_children_first(pids: set[int]) -> list[int]:
    groups: set[int] = set()
    started_by: dict[int, int] = {}
    for pid in pids:
        with suppress(OSError):
            stat = ProcessStat.read(pid)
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


def _signal_each(number: signal.Signals, pids: set[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _with_descendants(pids: set[int]) -> set[int]:
    """Add all descendants, which may have left the session, as a browser does under Playwright."""
    found, left = set(pids), list(pids)
    while left:
        with suppress(OSError):
            for children in Path(f"/proc/{left.pop()}/task").glob("*/children"):
                new = set(map(int, children.read_text().split())) - found
                found, left = found | new, [*left, *new]
    return found


def _session_pids(leader: int) -> set[int]:
    """Return the processes of a session. Only Linux lists them."""
    found = set()
    with suppress(OSError):
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):
                if os.getsid(pid) == leader:
                    found.add(pid)
    return found
