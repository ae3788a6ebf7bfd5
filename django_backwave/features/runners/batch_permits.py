"""Decides whether a runner starts a job of its batch, or the worker takes that job back.

For each follower (a job after the first), the worker writes one byte, a *permit*, to a socket from which both
sides read. The kernel gives each byte to only one reader. So no job is both started and taken back, even if
one side is frozen or killed.
"""

import os
import select
import socket
from contextlib import suppress

#: Larger than the number of jobs that a worker prefetches, so that one read empties the socket.
_MAX_READ_BYTES = 4096


class Permits:
    """The worker's side of the permits. It holds both socket ends; the runner inherits ``descriptor``."""

    def __init__(self, channel: socket.socket) -> None:
        """``channel`` is the socket that closes if the runner dies. Raises OSError."""
        self._worker_end, self._runner_end = socket.socketpair()
        self._worker_end.setblocking(False)
        self._runner_end.setblocking(False)
        self._stop_poller = select.poll()
        self._stop_poller.register(self._worker_end, select.POLLIN)
        self._stop_poller.register(channel, select.POLLHUP)
        self.descriptor = self._runner_end.fileno()

    def give(self, count: int) -> None:
        """Allow the runner to start ``count`` followers. Call this before the batch is sent."""
        # Drop the wakeup that ended the last batch.
        _read_and_count(self._worker_end.fileno(), _MAX_READ_BYTES)
        self._worker_end.send(bytes(count))

    def take_back(self) -> int:
        """Revoke the permits that the runner has not taken, and return their number."""
        return _read_and_count(self.descriptor, _MAX_READ_BYTES)

    def wait(self, seconds: float) -> None:
        """Wait at most ``seconds`` for the runner to signal the end of its batch, or to die."""
        self._stop_poller.poll(seconds * 1000)

    def close(self) -> None:
        """Close both ends."""
        self._worker_end.close()
        self._runner_end.close()


def take_permit(descriptor: int) -> bool:
    """In the runner: take the permit for the next follower, if there is one."""
    return bool(_read_and_count(descriptor, 1))


def signal_batch_end(descriptor: int) -> None:
    """In the runner: tell the worker that no more permits will be taken. Call it before the last report."""
    with suppress(OSError):
        os.write(descriptor, b"\0")


def _read_and_count(descriptor: int, most: int) -> int:
    try:
        return len(os.read(descriptor, most))
    except OSError:  # the socket is empty, or a handler has closed it
        return 0
