"""The worker's side of the *fork server*: a copy of the worker, made before its threads, that forks runners.

The server runs ``fork_server_loop.py``. For each runner, the worker sends it the runner's file descriptors
and a pipe. The server replies twice on that pipe: with the runner's pid, and later with its exit code.

If the server dies or hangs, existing runners keep working, and only their exit codes are lost. A worker that
has threads can't fork a new server, so it starts later runners as fresh interpreters.
"""

import os
import select
import signal
import socket
import struct
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress

from django_backwave.features.runners.runner import (
    POLL_INTERVAL_SECONDS,
    START_TIMEOUT_SECONDS,
    UNKNOWN_EXIT_CODE,
    LaunchConfig,
    Runner,
)
from django_backwave.logs import get_logger
from django_backwave.system.linux import ProcessWatch
from django_backwave.worker import clock

logger = get_logger("worker")

#: The time that the fork server has to fork a runner.
FORK_TIMEOUT_SECONDS = 10.0

#: The wire format of the server's replies, and of the runner's index in a request.
INT_MESSAGE = struct.Struct("i")


def _read_reply(pipe: int, *, within: float) -> int | None:
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    data = os.read(pipe, INT_MESSAGE.size) if readable.poll(within * 1000) else b""
    return int(INT_MESSAGE.unpack(data)[0]) if data else None


class _ForkedProcess:
    """The part of ``Popen``'s interface that ``Runner`` needs, for a child of the fork server."""

    def __init__(self, pid: int, reply_pipe: int) -> None:
        self.pid, self._reply_pipe = pid, reply_pipe
        self.life = ProcessWatch(pid)
        self._code: int | None = None

    def poll(self) -> int | None:
        # Return a placeholder for an ended process. Only ``wait`` reads the real exit code from the server.
        return UNKNOWN_EXIT_CODE if self.life.has_exited else None

    def wait(self, timeout: float | None = None) -> int:
        began = clock.monotonic()
        while not self.life.has_exited:
            if timeout is not None and clock.monotonic() - began >= timeout:
                raise subprocess.TimeoutExpired("runner", timeout)
            time.sleep(0.002)
        if self._code is None:
            self._code = _read_reply(self._reply_pipe, within=timeout or POLL_INTERVAL_SECONDS)
        return UNKNOWN_EXIT_CODE if self._code is None else self._code

    def send_signal(self, number: int) -> None:
        if not self.life.has_exited:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ForkedRunner(Runner):
    """A runner whose parent is the fork server."""

    is_fork = True

    def __init__(self, launch: LaunchConfig, fork_server: "ForkServer") -> None:
        self._fork_server = fork_server
        super().__init__(launch)

    def _spawn(self, launch: LaunchConfig, files: tuple[int, ...], cleanup: ExitStack) -> _ForkedProcess:
        reply_pipe, server_end = os.pipe()
        cleanup.callback(os.close, reply_pipe)
        try:
            fork = _ForkedProcess(
                self._fork_server.fork(launch.number, [server_end, *files], reply_pipe), reply_pipe
            )
        finally:
            os.close(server_end)
        cleanup.callback(fork.life.close)
        return fork


class ForkServer:
    """The worker's handle of the fork server process. Thread-safe."""

    def __init__(self, serve: Callable[[socket.socket], object]) -> None:
        """Fork this process. The fork calls ``serve`` with its end of a socket, and exits. Raises OSError."""
        self._socket, server_end = socket.socketpair()
        self._lock = threading.Lock()
        with server_end:
            self.pid = os.fork()
            if not self.pid:
                try:
                    self._socket.close()
                    serve(server_end)
                except BaseException:
                    traceback.print_exc()
                finally:
                    os._exit(0)  # skip the ``atexit`` functions, which belong to the worker
        self._life = ProcessWatch(self.pid)
        self._is_closed = False

    def wait_until_ready(self) -> bool:
        """Wait until the fork server reports that it is ready, and return whether it did. If not, kill it."""
        if _read_reply(self._socket.fileno(), within=START_TIMEOUT_SECONDS) is None:
            self.close()
        return not self._is_closed

    @property
    def is_running(self) -> bool:
        """Whether the server process is still alive."""
        with self._lock:
            if not self._is_closed and self._life.has_exited:
                self._kill_and_warn("has ended")
            return not self._is_closed

    def fork(self, index: int, files: list[int], reply_pipe: int) -> int:
        """Ask the server to fork a runner, and return the runner's pid. Raises OSError."""
        with self._lock:
            if self._is_closed:
                raise OSError("its template has ended")
            socket.send_fds(self._socket, [INT_MESSAGE.pack(index)], files)
            end = clock.monotonic() + FORK_TIMEOUT_SECONDS
            while (pid := _read_reply(reply_pipe, within=POLL_INTERVAL_SECONDS)) is None:
                if self._life.has_exited or clock.monotonic() >= end:
                    how = (
                        "has ended"
                        if self._life.has_exited
                        else f"did not fork within {FORK_TIMEOUT_SECONDS:g} s"
                    )
                    self._kill_and_warn(how)
                    raise OSError(f"its template {how}")
        if pid < 0:
            raise OSError(-pid, os.strerror(-pid))
        return pid

    def close(self) -> None:
        """Kill the server. Its runners survive, because each has its own session."""
        with self._lock:
            self._kill()

    def _kill(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        with suppress(ProcessLookupError, ChildProcessError):  # a handler's ``os.wait()`` may have reaped it
            if not self._life.has_exited:
                os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
        self._life.close()
        self._socket.close()

    def _kill_and_warn(self, how: str) -> None:
        self._kill()
        logger.warning(
            "action=template_ended: the fork server %s. New runners load the project themselves, which "
            "takes more time and memory, until you restart the worker",
            how,
        )
