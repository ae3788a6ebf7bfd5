"""Processes on Windows, by way of kernel32. A *job object* holds a process and all that it starts."""

# ruff: noqa: E402
import sys

assert sys.platform == "win32"  # noqa: S101 - elsewhere, type checkers skip the rest

import ctypes
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ctypes import c_size_t, c_uint64, wintypes

#: The exit code of a process that we kill, as a shell shows SIGKILL.
KILLED = 137

#: Seconds in which killed programs must be gone.
GONE_WITHIN = 5.0

# Rights to a process, classes of information about a job object, and its flags.
_TERMINATE, _SET_QUOTA, _QUERY, _SYNCHRONIZE = 0x1, 0x100, 0x1000, 0x100000
_PROCESS_IDS, _EXTENDED_LIMITS = 3, 9
_BREAKAWAY_OK, _KILL_ON_CLOSE = 0x800, 0x2000

# The event that asks a process to stop, the right to set it, and a wait without end.
_STOP_EVENT, _SET_EVENT, _FOREVER = r"Local\django-backwave-stop-{pid}", 0x2, wintypes.DWORD(0xFFFFFFFF)

#: Seconds by which the times of processes, and timers, may be early.
TICK = 0.02

#: Windows counts the times of processes in these units of a second.
_UNITS = 10_000_000

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.OpenProcess.restype = _kernel.CreateJobObjectW.restype = wintypes.HANDLE
_kernel.OpenEventW.restype = _kernel.CreateEventW.restype = wintypes.HANDLE


class _Limits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION of a 64-bit system."""

    _fields_ = (("times", c_uint64 * 2), ("flags", wintypes.DWORD), ("others", c_uint64 * 15))


class _Members(ctypes.Structure):
    """JOBOBJECT_BASIC_PROCESS_ID_LIST."""

    _fields_ = (("assigned", wintypes.DWORD), ("listed", wintypes.DWORD), ("pids", c_size_t * 1024))


class Memory(ctypes.Structure):
    """PROCESS_MEMORY_COUNTERS. The longer form repeats ``private``, and Wine leaves it 0 there."""

    _fields_ = (
        ("head", c_uint64),
        ("peak", c_size_t),
        ("resident", c_size_t),
        ("pools", c_size_t * 4),
        ("private", c_size_t),
        ("peak_private", c_size_t),
    )

    @classmethod
    def of(cls, pid: int) -> "Memory":
        """Return a process's counters; zeros if it has ended."""
        memory = cls()
        with suppress(OSError), _opened(pid, _QUERY) as process:
            _kernel.K32GetProcessMemoryInfo(process, ctypes.byref(memory), ctypes.sizeof(memory))
        return memory


class Life:
    """Whether a process still runs. Its handle stays open, so that no other process gets its id."""

    def __init__(self, pid: int) -> None:
        self._process: wintypes.HANDLE | None = None
        with suppress(OSError):
            self._process = _open(pid, _SYNCHRONIZE)

    @property
    def is_over(self) -> bool:
        """Whether it has ended."""
        return self._process is None or _kernel.WaitForSingleObject(self._process, 0) == 0

    def close(self) -> None:
        """Close the handle."""
        if self._process is not None:
            _kernel.CloseHandle(self._process)
            self._process = None


class Programs:
    """The other processes of a runner's job object. Windows kills all of them when its owner ends."""

    def __init__(self, runner: int, tether: int = -1) -> None:
        """Make the job object. Raises OSError."""
        self._runner = runner
        self._job: wintypes.HANDLE | None = wintypes.HANDLE(_checked(_kernel.CreateJobObjectW(None, None)))
        limits = _Limits(flags=_KILL_ON_CLOSE | _BREAKAWAY_OK)
        try:
            size = ctypes.sizeof(limits)
            _checked(_kernel.SetInformationJobObject(self._job, _EXTENDED_LIMITS, ctypes.byref(limits), size))
            with _opened(runner, _SET_QUOTA | _TERMINATE) as process:
                _checked(_kernel.AssignProcessToJobObject(self._job, process))
        except OSError:
            self.close()
            raise

    def pids(self) -> set[int]:
        """Return their ids."""
        found = _Members()
        if self._job is not None:  # without one, Windows would tell of the job object around this process
            size = ctypes.sizeof(found)
            _kernel.QueryInformationJobObject(self._job, _PROCESS_IDS, ctypes.byref(found), size, None)
        return set(found.pids[: found.listed]) - {self._runner}

    def any_started(self, *, since: float) -> bool:
        """Whether one of them has started since an instant of ``time.monotonic``."""
        now, born, other = c_uint64(), c_uint64(), c_uint64()
        _kernel.GetSystemTimeAsFileTime(ctypes.byref(now))
        ahead = now.value / _UNITS - time.monotonic()
        for pid in self.pids():
            with suppress(OSError), _opened(pid, _QUERY) as process:
                _checked(_kernel.GetProcessTimes(process, *map(ctypes.byref, (born, other, other, other))))
                if born.value / _UNITS + TICK >= since + ahead:
                    return True
        return False

    def kill(self) -> None:
        """Kill them, and wait until they are gone."""
        end = time.monotonic() + GONE_WITHIN
        while (programs := self.pids()) and time.monotonic() < end:
            for pid in programs:
                kill(pid)
            time.sleep(0.005)

    def kill_with_runner(self, wait: Callable[[], object]) -> None:
        """Kill the whole job object at once."""
        _kernel.TerminateJobObject(self._job, KILLED)
        self.kill()
        wait()

    def signal_runner(self, number: int, send: Callable[[int], object]) -> None:
        """Never called: Windows has neither ``STACK_SIGNAL`` nor ``UNWIND_SIGNAL``."""
        raise NotImplementedError

    def close(self) -> None:
        """Give up the job object, which kills what is left in it."""
        if self._job is not None:
            _kernel.CloseHandle(self._job)
            self._job = None


class StopEvent:
    """A named event, by which another process asks this one to stop. It lives as long as this process."""

    def __init__(self) -> None:
        """Make the event. Raises OSError."""
        name = _STOP_EVENT.format(pid=os.getpid())
        self._event = wintypes.HANDLE(_checked(_kernel.CreateEventW(None, True, False, name)))

    def wait(self) -> None:
        """Wait until it is set."""
        _kernel.WaitForSingleObject(self._event, _FOREVER)

    @staticmethod
    def set_for(pid: int) -> bool:
        """Set that of another process, and return whether it has one."""
        event = wintypes.HANDLE(_kernel.OpenEventW(_SET_EVENT, False, _STOP_EVENT.format(pid=pid)))
        if event.value is None:
            return False
        _kernel.SetEvent(event)
        _kernel.CloseHandle(event)
        return True


def kill(pid: int) -> None:
    """Kill a process, unless it is gone."""
    with suppress(OSError), _opened(pid, _TERMINATE) as process:
        _kernel.TerminateProcess(process, KILLED)


def _checked(result: int | None) -> int:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


def _open(pid: int, access: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(_checked(_kernel.OpenProcess(access, False, pid)))


@contextmanager
def _opened(pid: int, access: int) -> Iterator[wintypes.HANDLE]:
    handle = _open(pid, access)
    try:
        yield handle
    finally:
        _kernel.CloseHandle(handle)
