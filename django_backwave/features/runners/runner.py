"""The worker's handle of a runner: starts the process, and ends it with all that it has started.

A runner is a fresh interpreter with the worker's command line; ``processes/child.py`` says why it is no fork
of the worker. ``template.py`` has the other kind, a fork of such an interpreter.
It leads a session of its own, so that its children can be killed with it, and Ctrl-C reaches only the worker.
"""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from typing import IO, Any, NamedTuple, Self

from django_backwave import __version__
from django_backwave.features.runners import programs, shared
from django_backwave.features.runners.messages import Channel, Connected, Disconnect, Message
from django_backwave.features.runners.permits import Permits
from django_backwave.worker import clock
from django_backwave.worker.database import own_first, shortage
from django_backwave.worker.processes import child, memory
from django_backwave.worker.processes.environment import starting_environment
from django_backwave.worker.processes.signals import signal_when_cut

#: The environment variable that makes a process a runner. It holds the ``Inheritance``.
VARIABLE = "BACKWAVE_RUNNER"

#: Seconds from a request to stop until the kill. With the waits of ``unwind`` and ``ask_for_stack``, it must
#: be less than STOP_GRACE and TIMEOUT_GRACE, after which the driver gives the handler up.
KILL_AFTER = 2.0

#: Seconds between two looks at a runner that has a job.
LOOK_EVERY = 0.1

#: Seconds in which a runner must be ready, and in which it must then call its first handler.
START_WITHIN = 120.0

#: The same for a template or a trial, for which no job waits that long.
LOAD_WITHIN = 600.0

#: Seconds in which a runner must call each later handler. A thread that an earlier handler has left behind
#: may block it.
BEGIN_WITHIN = 30.0

#: Seconds in which a runner must have read a job.
SEND_WITHIN = 10.0

#: At this signal a runner writes its stack and dies. A handler that caught it would go on, so we take a
#: real-time signal, which programs hardly use, where the system has one.
STACK_SIGNAL: int = signal.SIGRTMIN + 9 if sys.platform == "linux" else signal.SIGUSR2

#: At this signal it raises ``Stopped`` in its handler, which then has so many seconds. Only on Linux.
UNWIND_SIGNAL: int | None = signal.SIGRTMIN + 10 if sys.platform == "linux" else None
UNWIND_WITHIN = 0.5

#: Stands for the exit code of a runner whose template could not tell it.
UNKNOWN_CODE = 256

#: The seconds that a runner has to write its stack, and the most bytes that are read of it.
STACK_WITHIN, STACK_LENGTH = 0.25, 15_000


class Launch(NamedTuple):
    """How to start a runner. It is noted at the worker's start, because handlers may change all of it."""

    command: list[str]
    environment: dict[str, str]
    directory: str | None
    is_template: bool = False
    number: int = 0  # the runner's index; a tuple has a method of that name

    @classmethod
    def of_this_process(cls) -> Self:
        """Return this process's command line, the environment of its start, and its present directory."""
        try:
            directory = os.getcwd()
        except OSError:  # a deploy has deleted it
            directory = None
        environment = starting_environment()
        environment.pop(child.VARIABLE, None)  # a runner is not the supervisor's child
        return cls(child.own_command_line(), environment, directory)


class Inheritance(NamedTuple):
    """What a runner gets from its worker: the package's version, a process id, and file descriptors."""

    version: str
    worker: int
    channel: int
    page: int
    stack: int
    tether: int
    permits: int
    number: int = 0  # the runner's index
    is_template: int = 0

    @classmethod
    def take(cls) -> Self | None:
        """Return this process's inheritance, or None if it is no runner.

        Programs that a handler starts inherit neither the variable nor the descriptors.
        """
        if (text := os.environ.pop(VARIABLE, None)) is None:
            return None
        version, *numbers = text.split()
        if version != __version__:  # the numbers and the messages may mean something else
            sys.exit(
                f"The worker runs django_backwave {version}, but {__version__} is installed. Restart it."
            )
        inheritance = cls(version, *map(int, numbers))
        if os.getppid() != inheritance.worker:  # the worker would measure and watch the wrong process
            sys.exit(
                "This runner is not its worker's own child, as happens if a script starts workers with "
                "multiprocessing. Start manage.py backwave_worker, with --processes for several."
            )
        for descriptor in inheritance.descriptors:
            os.set_inheritable(descriptor, False)
        return inheritance

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The files that stay open in the runner."""
        return self.channel, self.page, self.stack, self.tether, self.permits


class Runner:
    """One process. Only one thread at a time may use it, and ``close`` must come last."""

    is_fork = is_closed = False

    def __init__(self, launch: Launch) -> None:
        """Start the process. Raises OSError."""
        with ExitStack() as theirs, ExitStack() as ours:
            near, far = socket.socketpair()
            ours.enter_context(near).settimeout(SEND_WITHIN)
            theirs.enter_context(far)
            self.channel = Channel(near)
            page = theirs.enter_context(_nameless_file())
            page.truncate(shared.SIZE)
            self.page = shared.SharedPage(page.fileno())
            ours.callback(self.page.close)
            self._stack = ours.enter_context(_nameless_file())
            tether, held = os.pipe()
            theirs.callback(os.close, tether)
            ours.callback(os.close, held)
            self.permits = Permits(near)
            ours.callback(self.permits.close)
            files = far.fileno(), page.fileno(), self._stack.fileno(), tether, self.permits.descriptor
            self._process = self._spawn(launch, files, ours)
            self.pid: int = self._process.pid
            # The runner's ``Guard`` does that too, but not while the handler keeps the interpreter lock.
            signal_when_cut(tether, -self.pid, signal.SIGKILL)
            self._files = ours.pop_all()
        self.fresh_size = 0  # its ``size`` before the first job
        self.jobs = 0  # how many jobs it was sent
        self._disconnected_after: int | None = None  # ``jobs`` when it last closed its connections

    def _spawn(self, launch: Launch, files: tuple[int, ...], ours: ExitStack) -> Any:
        """Start the process, and return its ``Popen``. ``ours`` takes what is to be closed with it."""
        given = Inheritance._make((__version__, os.getpid(), *files, launch.number, int(launch.is_template)))
        return subprocess.Popen(  # noqa: S603 - our own command line
            launch.command,
            env={**launch.environment, VARIABLE: " ".join(map(str, given))},
            cwd=launch.directory,
            stdin=subprocess.DEVNULL,
            pass_fds=given.descriptors,
            start_new_session=True,
        )

    @property
    def size(self) -> int:
        """Its resident bytes; 0 except on Linux."""
        return memory.resident_of(self.pid)

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended. The socket doesn't tell: a handler's forks keep that open."""
        return self._process.poll() is not None

    @property
    def is_gone(self) -> bool:
        """Whether the process has ended, or has closed the socket and so is about to."""
        return self.channel.closed or self.has_ended

    def receive(self) -> Message | None:
        """Return the next message, or None after ``LOOK_EVERY`` seconds."""
        message = self.channel.receive(LOOK_EVERY)
        if isinstance(message, shortage.Refusal):
            shortage.refused(message)
        elif isinstance(message, Connected):
            own_first.is_confirmed(clock.monotonic())
        elif message is not None:
            return message
        self.page.confirmed_at = own_first.current.confirmed_at()
        return None

    def make_room(self) -> None:
        """Have an idle runner close its connections, if it may have any and another slot waits for one."""
        if self._disconnected_after != self.jobs and shortage.takes_request_for_room():
            self._disconnected_after = self.jobs
            with suppress(OSError):
                self.channel.send(Disconnect())

    def how_it_ended(self, *, within: float = 1.0) -> str:
        """Say what became of a runner that ``is_gone``, and that may take some seconds to exit."""
        try:
            code = self._process.wait(within)
        except subprocess.TimeoutExpired:
            return "closed its socket to the worker, and was killed"
        if code == UNKNOWN_CODE:
            return "ended, and its template could not tell how"
        if code >= 0:
            return f"exited with code {code}"
        names = {each.value: each.name for each in signal.Signals}  # not all numbers have one
        hint = ", perhaps because the system ran out of memory" if -code == signal.SIGKILL else ""
        return f"died of signal {names.get(-code, -code)}{hint}"

    def ask_to_end(self) -> None:
        """Make an idle runner send ``runner_stopping``, run its ``atexit`` functions, and exit."""
        with suppress(OSError):
            self.channel.finish()

    def ask_for_stack(self) -> None:
        """Before a kill, make the runner write its stack, and wait for that. It needs no interpreter lock."""
        self.page.doom()
        before = last = self._stack_size()
        if programs.freeze(self.pid):
            self._process.send_signal(STACK_SIGNAL)
        else:  # STACK_SIGNAL ends the runner, and its end would wake the stopped programs
            self._process.send_signal(signal.SIGSTOP)  # the handler must not see its programs end
            programs.kill(self.pid)
            self._process.send_signal(STACK_SIGNAL)
            self._process.send_signal(signal.SIGCONT)
        end = clock.monotonic() + STACK_WITHIN
        while clock.monotonic() < end and not self.has_ended:
            time.sleep(0.01)
            if before < (size := self._stack_size()) == last:
                break
            last = size

    def unwind(self) -> bool:
        """Before a kill, let the handler's ``finally`` blocks run. Return whether the runner has ended."""
        if UNWIND_SIGNAL is None:
            return False
        self.page.doom()
        self._process.send_signal(signal.SIGSTOP)
        programs.kill(self.pid)  # first, because one that saw its pipe close would take half for all
        self._process.send_signal(UNWIND_SIGNAL)
        self._process.send_signal(signal.SIGCONT)
        end = clock.monotonic() + UNWIND_WITHIN
        while clock.monotonic() < end and not self.has_ended:
            time.sleep(0.02)
            self._process.send_signal(UNWIND_SIGNAL)  # after a stop, any thread may have taken the first
        return self.has_ended

    def show_stack(self) -> None:
        """Before a kill, write where it hangs to standard error, where its other output is."""
        self.ask_for_stack()
        if stack := self.stack():
            with suppress(OSError):
                os.write(2, stack.encode())

    def stack(self) -> str:
        """Return the stack that it wrote when asked, or when it crashed."""
        start = max(0, self._stack_size() - STACK_LENGTH)
        return os.pread(self._stack.fileno(), STACK_LENGTH, start).decode(errors="replace")

    def kill(self) -> None:
        """Kill it and its programs, and wait for its end. Its messages stay readable."""
        programs.signal_group(self.pid, signal.SIGSTOP)  # the handler must not see its programs end
        programs.kill(self.pid)
        programs.signal_group(self.pid, signal.SIGKILL)
        programs.kill(self.pid)  # the programs that it has started meanwhile
        self._process.wait()
        end = clock.monotonic() + 1.0
        # Only a worker that is PID 1 inherits the programs, and must reap them.
        with suppress(ChildProcessError):
            while clock.monotonic() < end:
                if not os.waitpid(-self.pid, os.WNOHANG)[0]:
                    time.sleep(0.005)

    def close(self) -> None:
        """Close the worker's files for a runner that was killed."""
        self._files.close()
        self.is_closed = True

    def _stack_size(self) -> int:
        return os.fstat(self._stack.fileno()).st_size


def _nameless_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):  # a container may have no folder to write to
        return open(os.memfd_create("backwave"), "r+b", buffering=0)
    return tempfile.TemporaryFile(buffering=0)
