"""Processes, sockets, signals and memory on Linux and macOS."""

import _signal  # type: ignore[import-not-found]  # ``signal`` adds enums, which take ten times as long
import faulthandler
import os
import resource
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import IO, Any

from django_backwave.system.linux import Stat, is_caught, is_unacknowledged, keep_alive, signal_when_cut
from django_backwave.system.posix_subprocesses import STACK_SIGNAL, UNWIND_SIGNAL, Programs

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

#: The signals that ask for a clean stop.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

#: Those that do so too, unless the project has a use for them. They never end a process at once.
OTHER_STOP_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGHUP, signal.SIGQUIT)

#: Those that scripts send to other workers, for example after rotating their logs. We have no use for them.
USER_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGUSR1, signal.SIGUSR2)

#: Whether a worker and its runner can both read from one socket, which the permits of a batch need.
CAN_BATCH: bool = True


#: Seconds of CPU time between two calls by ``interrupting``.
INTERRUPT_EVERY = 0.25

_ENVIRONMENT = Path("/proc/self/environ")
_STATM = "/proc/self/statm"

at_fork = os.register_at_fork


def why_no_workers() -> str | None:
    """Return why no worker can run in this Python, if none can."""
    return None


def can_fork() -> bool:
    """Whether this system bears a fork without an exec, and shows the worker processes of others."""
    return sys.platform == "linux" and os.path.exists("/proc/self/stat")


def strftime(at: datetime, pattern: str) -> str:
    """Format a time by a user's pattern, which may drop zeros with ``%-d``. Raises ValueError."""
    return at.strftime(pattern)


# Starting processes.


def environment_at_start() -> dict[str, str] | None:
    """Return the variables with which this process was started, if the system has kept them."""
    with suppress(OSError):
        entries = [each.partition("=") for each in os.fsdecode(_ENVIRONMENT.read_bytes()).split("\0")[:-1]]
        if entries and all(name and sign for name, sign, _ in entries):  # setproctitle overwrites them
            return {name: value for name, _, value in reversed(entries)}  # the first wins, as in os.environ
    return None


def split_command(text: str) -> list[str]:
    """Return the words of a command line. Raises ValueError."""
    return shlex.split(text)


def quoted(word: str) -> str:
    """Return a word as one types it in this system's shells."""
    return shlex.quote(word)


def in_shell(text: str) -> str:
    """Return the command line that gives another one to a shell."""
    return f"sh -c {shlex.quote(text)}"


def start(
    command: Sequence[str],
    environment: Mapping[str, str],
    *,
    handles: Sequence[int] = (),
    apart: bool = False,
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Start a child that inherits the ``handles``. ``apart`` keeps Ctrl-C from it. Raises OSError."""
    return subprocess.Popen(command, env=environment, pass_fds=handles, start_new_session=apart, **options)  # noqa: S603


def start_tied(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start a program that is ended if this process dies; not on macOS. Raises OSError."""
    tether, _ = os.pipe()  # the other end stays open for as long as we live
    try:
        process = subprocess.Popen(command, pass_fds=[tether])  # noqa: S603
        signal_when_cut(tether, process.pid, signal.SIGTERM)
    finally:
        os.close(tether)
    return process


def become_runner() -> None:
    """Prepare a child that was started ``apart`` for running handlers, and for ``die_with_programs``."""
    with suppress(OSError):  # short of memory, Linux should kill this process and not the worker
        Path("/proc/self/oom_score_adj").write_text("1000")


# Watching and ending them.


def is_orphan(parent: int) -> bool:
    """Whether the process that has started this one has ended."""
    return os.getppid() != parent


def is_running(pid: int) -> bool:
    """Whether one of ``children_of`` still runs."""
    with suppress(OSError):
        return not Stat.of(pid).is_dead
    return False


def children_of(pid: int) -> set[int]:
    """Return the processes that the main thread of a process has started. macOS doesn't list them."""
    with suppress(OSError):
        return set(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split()))
    return set()


def pass_on_stop(process: subprocess.Popen[bytes], *, was_signalled: bool) -> None:
    """Make a child stop with us. ``was_signalled``: whether one of the ``STOP_SIGNALS`` is why we stop."""
    process.terminate()


def hear_stop() -> None:
    """In a child: let ``pass_on_stop`` arrive as SIGTERM, as it does here anyway."""


def terminate(pid: int) -> None:
    """Ask a process to end, unless it is gone."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGTERM)


def kill(pid: int) -> None:
    """Kill a process, unless it is gone."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)


def die_with_programs() -> None:
    """Kill this runner and the programs that it has started."""
    os.killpg(os.getpid(), signal.SIGKILL)


def describe_exit(code: int) -> str:
    """Return what the ``returncode`` of a process says, to follow "it"."""
    if code >= 0:
        return f"exited with code {code}"
    names = {each.value: each.name for each in signal.Signals}  # not all numbers have one
    hint = ", perhaps because the system ran out of memory" if -code == signal.SIGKILL else ""
    return f"died of signal {names.get(-code, -code)}{hint}"


# The files and sockets of a child.


class SocketPair:
    """Our end is ``near``, and a child inherits the other as ``handle``."""

    def __init__(self, ours: ExitStack, theirs: ExitStack) -> None:
        """Close ``theirs`` after ``hand_over``, and ``ours`` after the child's end. Raises OSError."""
        near, far = socket.socketpair()
        self.near, self.handle = ours.enter_context(near), theirs.enter_context(far).fileno()

    def hand_over(self, pid: int) -> None:
        """Call it once the child has started. Raises OSError."""


def inherited_socket(handle: int) -> socket.socket:
    """In the child: return its end of a ``SocketPair``."""
    return socket.socket(fileno=handle)


def twin_socket(handle: int) -> socket.socket:
    """Return a second handle for a socket that a library owns."""
    # Without the flag, ``setdefaulttimeout`` would make Python switch the socket to non-blocking.
    return socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=os.dup(handle))


def nameless_file() -> IO[bytes]:
    """Return an empty file that is gone when all processes have closed it."""
    if hasattr(os, "memfd_create"):  # a container may have no folder to write to
        return open(os.memfd_create("backwave"), "r+b", buffering=0)
    return tempfile.TemporaryFile(buffering=0)


def handle_of(descriptor: int) -> int:
    """Return the number under which a child inherits a file."""
    return descriptor


def descriptor_of(handle: int) -> int:
    """In the child: return the descriptor of such a file."""
    return handle


def keep_from_children(handle: int) -> None:
    """Keep an inherited file from the programs that this process starts."""
    os.set_inheritable(handle, False)


def read_at(descriptor: int, most: int, position: int) -> bytes:
    """Read from a file that a child has written."""
    return os.pread(descriptor, most, position)


def waiter(end: socket.socket) -> Callable[[float | None], object]:
    """Return a function that waits at most so many seconds for a socket, and tells whether it is readable."""
    readable = select.poll()  # select() fails for a descriptor above 1,023
    readable.register(end, select.POLLIN)
    return lambda seconds: readable.poll(None if seconds is None else seconds * 1000)


def read(end: socket.socket, most: int) -> bytes:
    """Read from a socket that is readable."""
    return os.read(end.fileno(), most)


def write_at_once(end: socket.socket, data: bytes) -> int:
    """Write what fits, and return how much. It is quicker than ``send``, which would first poll for room."""
    try:
        return os.write(end.fileno(), data)
    except BlockingIOError:
        return 0


# Signals and timers.


def has_default_action(number: int) -> bool:
    """Whether a signal is neither handled nor ignored. Only Linux tells of ``faulthandler.register``."""
    return signal.getsignal(number) is signal.SIG_DFL and not is_caught(number)


def catch_without_effect(number: int) -> None:
    """Give a signal a handler that does nothing, and that interrupts no system call which can be resumed."""
    signal.signal(number, lambda *_: None)
    signal.siginterrupt(number, False)


def block_signals(numbers: Iterable[int]) -> set[int]:
    """Block these signals too in this thread, and return the mask before."""
    before: set[int] = _signal.pthread_sigmask(_signal.SIG_BLOCK, numbers)
    return before


def set_signal_mask(mask: set[int]) -> None:
    """Block these signals in this thread, and no others."""
    _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)


def pending_signals() -> set[int]:
    """Return the signals that have come while they were blocked."""
    pending: set[int] = _signal.sigpending()
    return pending


def unused_timers() -> list[int]:
    """Return the timers of this process that don't run."""
    timers = signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
    return [timer for timer in timers if not signal.getitimer(timer)[0]]


def stop_timers(timers: Iterable[int]) -> None:
    """Stop these timers."""
    for timer in timers:
        signal.setitimer(timer, 0)


def die_with_stack(stack: int) -> None:
    """Make ``STACK_SIGNAL`` write the stack to a descriptor, and end the process.

    The signal interrupts system calls. If the handler went on, its C code could take that for their end.
    """
    assert STACK_SIGNAL is not None  # noqa: S101 - only Windows has none
    faulthandler.unregister(STACK_SIGNAL)  # or faulthandler would not notice that its handler was replaced
    _signal.signal(STACK_SIGNAL, _signal.SIG_DFL)
    faulthandler.register(STACK_SIGNAL, stack, all_threads=False, chain=True)


@contextmanager
def interrupting(interrupt: Callable[..., None], *, after: float) -> Iterator[None]:
    """Call a function in the main thread after some seconds, and perhaps at other times, whatever it does.

    It uses SIGUSR1, as Celery does, which leaves SIGALRM to the block.
    """
    timer = threading.Timer(after, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    timer.daemon = True
    before = {number: signal.signal(number, interrupt) for number in (signal.SIGUSR1, signal.SIGVTALRM)}
    # The timer's thread can't run while the block keeps the interpreter lock, as in a regular expression.
    # Such code uses the processor, so a timer of CPU time calls too.
    profiler = signal.setitimer(signal.ITIMER_VIRTUAL, INTERRUPT_EVERY, INTERRUPT_EVERY)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()  # a signal that came after the handler is gone would end the process
        signal.setitimer(signal.ITIMER_VIRTUAL, *profiler)
        for number, handler in before.items():
            signal.signal(number, handler)


# Memory.


def resident() -> int:
    """Return this process's resident bytes. macOS tells only the most that there ever were."""
    try:
        return _resident(_STATM)
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def resident_of(pid: int) -> int:
    """Return the resident bytes of another process; 0 if it has ended, and outside Linux."""
    try:
        return _resident(f"/proc/{pid}/statm")
    except OSError:
        return 0


def private_of(pid: int) -> int:
    """Return the resident bytes that another process shares with none. That takes milliseconds."""
    try:
        with open(f"/proc/{pid}/smaps_rollup") as file:
            return 1024 * sum(int(line.split()[1]) for line in file if line.startswith("Private_"))
    except OSError:
        return 0


def _resident(statm: str) -> int:
    with open(statm) as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
