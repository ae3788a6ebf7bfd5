"""Decides whether a runner starts a job of its batch, or the worker takes that job back.

For each job of a batch after the first, the worker writes one byte, a *ticket*, to a socket. The runner reads
a ticket to start a job, and the worker reads the remaining tickets to take jobs back. The kernel gives each
byte to only one reader, so no job is both started and taken back, even if one side is frozen or killed.
"""

import os
import select
import socket
from contextlib import suppress

#: A batch has fewer jobs than this, and each has one byte in the socket, so one read empties the socket.
_MAX_READ_BYTES = 4096


class JobStartTickets:
    """The worker's side of the socket that holds one byte (a ticket) per job that the runner may start.

    The runner inherits ``descriptor``, and reads the tickets from it.
    """

    def __init__(self, channel: socket.socket) -> None:
        """Create the socket pair. ``channel`` is watched to notice the runner's death. Raises OSError."""
        self._worker_end, self._runner_end = socket.socketpair()
        self._worker_end.setblocking(False)
        self._runner_end.setblocking(False)
        self._stop_poller = select.poll()
        self._stop_poller.register(self._worker_end, select.POLLIN)
        self._stop_poller.register(channel, select.POLLHUP)
        self.descriptor = self._runner_end.fileno()

    def give(self, count: int) -> None:
        """Allow the runner to start ``count`` jobs after the batch's first. Call this before sending it."""
        # Discard the byte with which the runner signalled the end of the previous batch.
        _count_bytes_read(self._worker_end.fileno(), _MAX_READ_BYTES)
        self._worker_end.send(bytes(count))

    def take_back(self) -> int:
        """Stop the runner from starting more jobs of its batch, and return how many it has not started."""
        return _count_bytes_read(self.descriptor, _MAX_READ_BYTES)

    def wait(self, seconds: float) -> None:
        """Wait at most ``seconds`` for the runner to signal the end of its batch, or to die."""
        self._stop_poller.poll(seconds * 1000)

    def close(self) -> None:
        """Close both ends."""
        self._worker_end.close()
        self._runner_end.close()


def take_start_ticket(descriptor: int) -> bool:
    """In the runner: return whether the batch's next job may start, by reading one byte from the socket."""
    return bool(_count_bytes_read(descriptor, 1))


def signal_batch_end(descriptor: int) -> None:
    """In the runner: tell the worker that no more jobs of the batch will start.

    Call this before sending the report of the batch's last job.
    """
    with suppress(OSError):
        os.write(descriptor, b"\0")


def _count_bytes_read(descriptor: int, max_bytes: int) -> int:
    try:
        return len(os.read(descriptor, max_bytes))
    except OSError:  # the socket is empty, or a handler has closed it
        return 0
