"""Processes, sockets, signals and memory on Windows. ``posix.py`` says what each name is for."""

# ruff: noqa: E402
import sys

assert sys.platform == "win32"  # noqa: S101 - elsewhere, type checkers skip the rest

import msvcrt
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from functools import cache
from typing import IO, Any

from django_backwave.system.windows_subprocesses import TICK, Life, Memory, Programs, StopEvent, kill

__all__ = [
    "CAN_BATCH",
    "OTHER_STOP_SIGNALS",
    "STACK_SIGNAL",
    "STOP_SIGNALS",
    "UNWIND_SIGNAL",
    "USER_SIGNALS",
    "Programs",
    "SocketPair",
    "at_fork",
    "become_runner",
    "block_signals",
    "can_fork",
    "catch_without_effect",
    "children_of",
    "describe_exit",
    "descriptor_of",
    "die_with_programs",
    "die_with_stack",
    "environment_at_start",
    "handle_of",
    "has_default_action",
    "hear_stop",
    "in_shell",
    "inherited_socket",
    "interrupting",
    "is_orphan",
    "is_running",
    "is_unacknowledged",
    "keep_alive",
    "keep_from_children",
    "kill",
    "nameless_file",
    "pass_on_stop",
    "pending_signals",
    "private_of",
    "quoted",
    "read",
    "read_at",
    "resident",
    "resident_of",
    "set_signal_mask",
    "split_command",
    "start",
    "start_tied",
    "stop_timers",
    "strftime",
    "terminate",
    "twin_socket",
    "unused_timers",
    "waiter",
    "why_no_workers",
    "write_at_once",
]

#: Ctrl-C and Ctrl-Break. SIGTERM can only come from this process.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)

OTHER_STOP_SIGNALS: tuple[signal.Signals, ...] = ()
USER_SIGNALS: tuple[signal.Signals, ...] = ()
STACK_SIGNAL: int | None = None
UNWIND_SIGNAL: int | None = None
CAN_BATCH: bool = False

#: From this exit code on, a process has died of an exception of the system.
_CRASHED = 0xC0000000

#: The job objects of ``start_tied``, by the id of the first process.
_tied: dict[int, Programs] = {}

_watched = cache(Life)


def at_fork(**_: Callable[[], object]) -> None:
    """Do nothing: there are no forks."""


def why_no_workers() -> str | None:
    """Before Python 3.13 the clock ticks every 16 ms, and a worker tells a runner's jobs apart by it."""
    bits, (major, minor) = sys.maxsize.bit_length() + 1, sys.version_info[:2]
    if bits == 64 and (major, minor) >= (3, 13):
        return None
    return (
        "On Windows, workers need a 64-bit Python 3.13 or newer, and this is a "
        f"{bits}-bit Python {major}.{minor}. Install one, or run the worker in WSL."
    )


def can_fork() -> bool:
    """Windows can't."""
    return False


def strftime(at: datetime, pattern: str) -> str:
    """Windows writes ``%#d`` for ``%-d``."""
    return at.strftime(re.sub(r"%[%-]", lambda found: found[0].replace("-", "#"), pattern))


# Starting processes.


def environment_at_start() -> dict[str, str] | None:
    """Windows keeps only the present one."""
    return None


def split_command(text: str) -> list[str]:
    """A backslash is part of a path here, and escapes nothing."""
    words = shlex.shlex(text, posix=True)
    words.whitespace_split, words.commenters, words.escape = True, "", ""
    return list(words)


def quoted(word: str) -> str:
    """``cmd`` knows only double quotes."""
    return word if re.fullmatch(r"[\w.-]+", word) else f'"{word}"'


def in_shell(text: str) -> str:
    """Every Windows has ``cmd``."""
    return f"cmd /c {shlex.quote(text)}"


def start(
    command: Sequence[str],
    environment: Mapping[str, str],
    *,
    handles: Sequence[int] = (),
    apart: bool = False,
    **options: Any,
) -> subprocess.Popen[bytes]:
    """A process group of its own keeps Ctrl-C from the child, but not Ctrl-Break."""
    # A virtual environment's python.exe only launches the interpreter, so we would measure and watch the
    # wrong process. This is how ``multiprocessing`` gets past it.
    interpreter = getattr(sys, "_base_executable", sys.executable)
    if command[0] == sys.executable != interpreter:
        command = [interpreter, *command[1:]]
        environment = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    # Unless one standard stream is named, a child gets none of those that are redirected.
    options.setdefault("stderr", sys.__stderr__ or subprocess.DEVNULL)
    for handle in handles:
        os.set_handle_inheritable(handle, True)
    try:
        return subprocess.Popen(  # noqa: S603
            command,
            env=environment,
            startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": list(handles)}),
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP if apart else 0,
            **options,
        )
    finally:
        for handle in handles:
            keep_from_children(handle)


def start_tied(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """A job object kills the program, and all that it has started, when this process ends."""
    process = start(command, os.environ)
    with suppress(OSError):  # it has ended already
        _tied[process.pid] = Programs(process.pid)
    return process


def become_runner() -> None:
    """Make any end of this process kill its programs, and let no dialog hold it up after a crash."""
    Programs(os.getpid())
    msvcrt.SetErrorMode(msvcrt.SEM_FAILCRITICALERRORS | msvcrt.SEM_NOGPFAULTERRORBOX)


# Watching and ending them.


def is_orphan(parent: int) -> bool:
    """``getppid`` names a parent even after its end, and ``os.kill(pid, 0)`` would send Ctrl-C."""
    return _watched(parent).is_over


def is_running(pid: int) -> bool:
    """Ask the job objects, because another process may have the id by now."""
    if not any(pid in each.pids() for each in _tied.values()):
        return False
    with closing(Life(pid)) as life:
        return not life.is_over


def children_of(pid: int) -> set[int]:
    """Return all descendants of a process of ``start_tied``, and none for any other."""
    return _tied[pid].pids() if pid in _tied else set()


def pass_on_stop(process: subprocess.Popen[bytes], *, was_signalled: bool) -> None:
    """Ctrl-C has reached the whole console. Else a child is killed, unless it has called ``hear_stop``."""
    is_asked = process.poll() is None and StopEvent.set_for(process.pid)
    if not (is_asked or was_signalled):
        process.kill()


def hear_stop() -> None:
    """No process can signal a single other one, so a thread waits for an event."""
    event = StopEvent()

    def wait() -> None:
        event.wait()
        signal.raise_signal(signal.SIGTERM)

    threading.Thread(target=wait, name="backwave-stop", daemon=True).start()


terminate = kill


def die_with_programs() -> None:
    """The job object of ``become_runner`` kills the programs."""
    kill(os.getpid())


def describe_exit(code: int) -> str:
    """Windows' own documents write the codes of its exceptions in hexadecimal."""
    return f"crashed with code 0x{code:X}" if code >= _CRASHED else f"exited with code {code}"


# The files and sockets of a child.


class SocketPair:
    """A socket can't be inherited reliably, so the child inherits a pipe with its description.

    We keep both ends open. The pair is TCP, whose reset at a child's death would drop its last messages.
    """

    def __init__(self, ours: ExitStack, theirs: ExitStack) -> None:
        self.near, self._far = map(ours.enter_context, socket.socketpair())
        for end in self.near, self._far:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reading, self._writing = os.pipe()
        theirs.callback(os.close, reading)
        theirs.callback(os.close, self._writing)
        self.handle = handle_of(reading)

    def hand_over(self, pid: int) -> None:
        """Describe the socket for that process."""
        os.write(self._writing, self._far.share(pid))


def inherited_socket(handle: int) -> socket.socket:
    """Read the description."""
    with open(descriptor_of(handle), "rb") as pipe:
        end = socket.fromshare(pipe.read())
    end.set_inheritable(False)
    return end


def twin_socket(handle: int) -> socket.socket:
    """Duplicate the handle."""
    return socket.socket(fileno=socket.dup(handle))


def keep_alive(end: socket.socket, *, every: int, probes: int) -> bool:
    """Do nothing: the system's defaults stay."""
    return False


def is_unacknowledged(end: socket.socket, *, seconds: float) -> bool:
    """Return False: the system's own limit on resending applies."""
    return False


def nameless_file() -> IO[bytes]:
    """Windows deletes it when its last handle is closed."""
    return tempfile.TemporaryFile(buffering=0)


def handle_of(descriptor: int) -> int:
    """A child inherits handles, and no descriptors."""
    return msvcrt.get_osfhandle(descriptor)


def descriptor_of(handle: int) -> int:
    """Make a descriptor for the handle."""
    return msvcrt.open_osfhandle(handle, os.O_RDWR | os.O_NOINHERIT)


def keep_from_children(handle: int) -> None:
    """Clear the handle's flag."""
    os.set_handle_inheritable(handle, False)


def read_at(descriptor: int, most: int, position: int) -> bytes:
    """There is no ``pread``. The child shares the file's position, but has written by now."""
    os.lseek(descriptor, position, os.SEEK_SET)
    return os.read(descriptor, most)


def waiter(end: socket.socket) -> Callable[[float | None], object]:
    """There is no ``poll``, and ``select`` takes any socket."""
    return lambda seconds: select.select([end], [], [], seconds)[0]


def read(end: socket.socket, most: int) -> bytes:
    """A socket is no file here."""
    return end.recv(most)


def write_at_once(end: socket.socket, data: bytes) -> int:
    """Leave all of it to ``sendall``."""
    return 0


# Signals and timers.


def has_default_action(number: int) -> bool:
    """Only Python's own handlers are known."""
    return signal.getsignal(number) is signal.SIG_DFL


def catch_without_effect(number: int) -> None:
    """Give a signal a handler that does nothing."""
    signal.signal(number, lambda *_: None)


def block_signals(numbers: Iterable[int]) -> set[int]:
    """Do nothing: each signal comes in a thread of its own."""
    return set()


def set_signal_mask(mask: set[int]) -> None:
    """Do nothing: there is no mask."""


def pending_signals() -> set[int]:
    """Return none: signals can't be blocked."""
    return set()


def unused_timers() -> list[int]:
    """Return none: a process has no timers."""
    return []


def stop_timers(timers: Iterable[int]) -> None:
    """Do nothing: a process has no timers."""


def die_with_stack(stack: int) -> None:
    """Do nothing: the runner's guard writes the stack."""


@contextmanager
def interrupting(interrupt: Callable[..., None], *, after: float) -> Iterator[None]:
    """Only SIGINT ends a ``sleep()``, and no signal ends a socket's read or a wait for a lock."""
    is_ours = False

    def fire() -> None:
        nonlocal is_ours
        is_ours = True
        signal.raise_signal(signal.SIGINT)

    def handle(*arguments: Any) -> None:
        nonlocal is_ours
        if is_ours:
            is_ours = False
            interrupt()
        elif callable(before):  # somebody has pressed Ctrl-C
            before(*arguments)

    timer = threading.Timer(after + TICK, fire)
    timer.daemon = True
    before = signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, handle)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        signal.signal(signal.SIGINT, before)


# Memory.


def resident() -> int:
    """Return this process's working set."""
    return resident_of(os.getpid())


def resident_of(pid: int) -> int:
    """Return a process's working set."""
    return int(Memory.of(pid).resident)


def private_of(pid: int) -> int:
    """Windows counts private bytes whether they are resident or not, so take the smaller figure."""
    memory = Memory.of(pid)
    return int(min(memory.resident, memory.private))
