"""Decides whether a runner starts a job of its batch, or the worker takes that job back.

For each follower the worker puts a byte into a socket, from which both sides read. The kernel gives each byte
to only one of them, so no job is both started and taken back, even if a side is frozen or killed.
"""

import os
import select
import socket
from contextlib import suppress

#: The most bytes that one read takes: more than a worker prefetches jobs.
_ALL = 4096


class Permits:
    """The worker's side. It has both ends of the socket, and the runner inherits ``descriptor``."""

    def __init__(self, channel: socket.socket) -> None:
        """``channel``: the socket that the runner's death closes. Raises OSError."""
        self._ours, self._theirs = socket.socketpair()
        self._ours.setblocking(False)
        self._theirs.setblocking(False)
        self._stopped = select.poll()
        self._stopped.register(self._ours, select.POLLIN)
        self._stopped.register(channel, select.POLLHUP)
        self.descriptor = self._theirs.fileno()

    def give(self, count: int) -> None:
        """Let the runner start so many followers. Call it before their batch is sent."""
        _read(self._ours.fileno(), _ALL)  # drop the wakeup that ended the last batch
        self._ours.send(bytes(count))

    def take_back(self) -> int:
        """Let the runner start no more followers, and return how many permits it has not taken."""
        return _read(self.descriptor, _ALL)

    def wait(self, seconds: float) -> None:
        """Wait until the runner takes no more or dies, but no longer than this."""
        self._stopped.poll(seconds * 1000)

    def close(self) -> None:
        """Close both ends."""
        self._ours.close()
        self._theirs.close()


def take(descriptor: int) -> bool:
    """In the runner: take the permit for the next follower, if there is one."""
    return bool(_read(descriptor, 1))


def take_no_more(descriptor: int) -> None:
    """In the runner: wake the worker. Call it before the batch's last job is reported."""
    with suppress(OSError):
        os.write(descriptor, b"\0")


def _read(descriptor: int, most: int) -> int:
    try:
        return len(os.read(descriptor, most))
    except OSError:  # the socket is empty, or a handler has closed it
        return 0
