"""Manages Windows processes through kernel32. A *job object* groups a process with all its descendants."""

# ruff: noqa: E402
import sys

assert sys.platform == "win32"  # noqa: S101 - makes type checkers skip this file on other systems

import ctypes
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ctypes import c_size_t, c_uint64, wintypes
from typing import Self

#: The exit code given to a killed process. It is the code that a POSIX shell shows for SIGKILL.
KILLED_EXIT_CODE = 137

#: How long to wait for killed subprocesses to disappear.
KILL_TIMEOUT_SECONDS = 5.0

# Access rights to a process.
_TERMINATE = 0x1
_SET_QUOTA = 0x100
_QUERY = 0x1000
_SYNCHRONIZE = 0x100000

#: The error of ``OpenProcess`` if no process has the id.
_ERROR_INVALID_PARAMETER = 87

# Information classes of a job object.
_PROCESS_IDS = 3
_EXTENDED_LIMITS = 9

# Limit flags of a job object.
_BREAKAWAY_OK = 0x800
_KILL_ON_CLOSE = 0x2000

#: The name of the event that asks a process to stop.
_STOP_EVENT = r"Local\django-backwave-stop-{pid}"

#: The access right to set an event.
_SET_EVENT = 0x2

#: The timeout value for an infinite wait.
_FOREVER = wintypes.DWORD(0xFFFFFFFF)

#: The resolution of Windows' clock. Process start times and timers may be early by up to this much.
CLOCK_TICK_SECONDS = 0.02

#: Windows measures process times in units of 100 nanoseconds.
_FILETIME_UNITS_PER_SECOND = 10_000_000

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.OpenProcess.restype = _kernel.CreateJobObjectW.restype = wintypes.HANDLE
_kernel.OpenEventW.restype = _kernel.CreateEventW.restype = wintypes.HANDLE


class _JobObjectLimits(ctypes.Structure):
    """The Win32 struct JOBOBJECT_EXTENDED_LIMIT_INFORMATION, for 64 bits. Only ``flags`` is used."""

    _fields_ = (("times", c_uint64 * 2), ("flags", wintypes.DWORD), ("others", c_uint64 * 15))


class _JobObjectPids(ctypes.Structure):
    """The Win32 struct JOBOBJECT_BASIC_PROCESS_ID_LIST, which lists the processes in a job object."""

    _fields_ = (("assigned", wintypes.DWORD), ("listed", wintypes.DWORD), ("pids", c_size_t * 1024))


class MemoryCounters(ctypes.Structure):
    """A process's memory use, as the Win32 struct PROCESS_MEMORY_COUNTERS.

    PROCESS_MEMORY_COUNTERS_EX isn't used, because Wine leaves its extra field at 0.
    """

    _fields_ = (
        ("head", c_uint64),
        ("peak", c_size_t),
        ("resident", c_size_t),
        ("pools", c_size_t * 4),
        ("private", c_size_t),
        ("peak_private", c_size_t),
    )

    @classmethod
    def read(cls, pid: int) -> Self:
        """Return a process's counters, which are all zero if it has exited."""
        memory = cls()
        with suppress(OSError), _process_handle(pid, _QUERY) as process:
            _kernel.K32GetProcessMemoryInfo(process, ctypes.byref(memory), ctypes.sizeof(memory))
        return memory


class ProcessWatch:
    """Tells whether a process has exited. Its handle stays open, so that its pid can't be reused."""

    def __init__(self, pid: int) -> None:
        self._process: wintypes.HANDLE | None = None
        with suppress(OSError):
            self._process = _open_process(pid, _SYNCHRONIZE)

    @property
    def has_exited(self) -> bool:
        """Whether the process has exited."""
        return self._process is None or _kernel.WaitForSingleObject(self._process, 0) == 0

    def close(self) -> None:
        """Close the handle."""
        if self._process is not None:
            _kernel.CloseHandle(self._process)
            self._process = None


class RunnerSubprocesses:
    """The other processes in a runner's job object. Windows kills them all when the object's owner exits."""

    def __init__(self, runner: int, tether: int = -1) -> None:
        """Create a Windows job object, and put the process ``runner`` into it. Raises OSError."""
        self._runner = runner
        self._job: wintypes.HANDLE | None = wintypes.HANDLE(
            _check_win32_result(_kernel.CreateJobObjectW(None, None))
        )
        limits = _JobObjectLimits(flags=_KILL_ON_CLOSE | _BREAKAWAY_OK)
        try:
            size = ctypes.sizeof(limits)
            _check_win32_result(
                _kernel.SetInformationJobObject(self._job, _EXTENDED_LIMITS, ctypes.byref(limits), size)
            )
            with _process_handle(runner, _SET_QUOTA | _TERMINATE) as process:
                _check_win32_result(_kernel.AssignProcessToJobObject(self._job, process))
        except OSError:
            self.close()
            raise

    def pids(self) -> set[int]:
        """Return the subprocesses' ids."""
        found = _JobObjectPids()
        if self._job is not None:  # given None, Windows would list the job object of this process
            size = ctypes.sizeof(found)
            _kernel.QueryInformationJobObject(self._job, _PROCESS_IDS, ctypes.byref(found), size, None)
        return set(found.pids[: found.listed]) - {self._runner}

    def any_started_after(self, *, since: float) -> bool:
        """Whether a subprocess was started after ``since``, a value of ``time.monotonic``."""
        now, born, other = c_uint64(), c_uint64(), c_uint64()
        _kernel.GetSystemTimeAsFileTime(ctypes.byref(now))
        ahead = now.value / _FILETIME_UNITS_PER_SECOND - time.monotonic()
        for pid in self.pids():
            with suppress(OSError), _process_handle(pid, _QUERY) as process:
                _check_win32_result(
                    _kernel.GetProcessTimes(process, *map(ctypes.byref, (born, other, other, other)))
                )
                if born.value / _FILETIME_UNITS_PER_SECOND + CLOCK_TICK_SECONDS >= since + ahead:
                    return True
        return False

    def kill(self) -> None:
        """Kill the subprocesses, and wait until they are gone."""
        end = time.monotonic() + KILL_TIMEOUT_SECONDS
        while (programs := self.pids()) and time.monotonic() < end:
            for pid in programs:
                kill(pid)
            time.sleep(0.005)

    def kill_with_runner(self, wait: Callable[[], object]) -> None:
        """Kill the runner and its subprocesses by terminating the job object."""
        _kernel.TerminateJobObject(self._job, KILLED_EXIT_CODE)
        self.kill()
        wait()

    def signal_runner(self, number: int, send: Callable[[int], object]) -> None:
        """Never called: Windows has neither ``STACK_SIGNAL`` nor ``UNWIND_SIGNAL``."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the job object, which kills any processes left in it."""
        if self._job is not None:
            _kernel.CloseHandle(self._job)
            self._job = None


class StopEvent:
    """A named event that another process sets to ask this one to stop. It lasts until this process exits."""

    def __init__(self) -> None:
        """Create the stop event, named after this process's id. Raises OSError."""
        name = _STOP_EVENT.format(pid=os.getpid())
        self._event = wintypes.HANDLE(_check_win32_result(_kernel.CreateEventW(None, True, False, name)))

    def wait(self) -> None:
        """Block until the event is set."""
        _kernel.WaitForSingleObject(self._event, _FOREVER)

    @staticmethod
    def set_for(pid: int) -> bool:
        """Set another process's stop event, and return whether that process has one."""
        event = wintypes.HANDLE(_kernel.OpenEventW(_SET_EVENT, False, _STOP_EVENT.format(pid=pid)))
        if event.value is None:
            return False
        _kernel.SetEvent(event)
        _kernel.CloseHandle(event)
        return True


def is_process_gone(pid: int) -> bool:
    """Whether it is certain that no process runs with this id. One that can't be opened may be running."""
    try:
        with _process_handle(pid, _SYNCHRONIZE) as process:
            return bool(_kernel.WaitForSingleObject(process, 0) == 0)
    except OSError as error:
        return error.winerror == _ERROR_INVALID_PARAMETER


def kill(pid: int) -> None:
    """Kill a process, unless it has already exited."""
    with suppress(OSError), _process_handle(pid, _TERMINATE) as process:
        _kernel.TerminateProcess(process, KILLED_EXIT_CODE)


def _check_win32_result(result: int | None) -> int:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


def _open_process(pid: int, access: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(_check_win32_result(_kernel.OpenProcess(access, False, pid)))


@contextmanager
def _process_handle(pid: int, access: int) -> Iterator[wintypes.HANDLE]:
    handle = _open_process(pid, access)
    try:
        yield handle
    finally:
        _kernel.CloseHandle(handle)
