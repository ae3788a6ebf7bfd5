"""The messages between a worker and its runner, and the socket that carries them.

Both ends are this package, in the same version, and nobody else has the socket. So the messages are pickled.
The two that each job needs are tuples, which pickle several times as fast as dataclasses.
"""

import pickle
import select
import socket
import struct
import threading
from dataclasses import dataclass
from typing import NamedTuple

from django_backwave.core.outcome import Outcome, Succeeded
from django_backwave.core.work import Claimed
from django_backwave.worker.database.sessions import Route


class Run(NamedTuple):
    """The worker's only message: run this attempt. The first fields are those of ``Execution``."""

    job: Claimed
    worker: str
    claimed_at: float  # the monotonic clock is the same in all processes of a machine
    using: str
    marks_using: str
    route: Route  # of ``marks_using``
    doubted_at: float  # older connections may lead to a server that has been replaced


@dataclass(frozen=True, slots=True)
class Ready:
    """The runner has loaded the project, and waits for a job."""


@dataclass(frozen=True, slots=True)
class Committing:
    """An atomic transaction is about to write this success. From here on, its COMMIT may land."""

    success: Succeeded


@dataclass(frozen=True, slots=True)
class RolledBack:
    """That transaction has certainly not committed."""


@dataclass(frozen=True, slots=True)
class Committed:
    """That transaction has committed. Its ``on_commit`` functions run next."""


@dataclass(frozen=True, slots=True)
class Completed:
    """The handler has left ``context.atomic()``, and goes on without a lease."""


@dataclass(frozen=True, slots=True)
class Recounted:
    """A step has changed the number of the job's failures before this attempt."""

    failures: int


class Ended(NamedTuple):
    """The attempt is over. The first fields are those of ``Report``."""

    outcome: Outcome
    settled: bool
    tags: tuple[tuple[str, str], ...]
    error_tracked: bool  # the runner has sent ``given_up`` with the real exception
    spoiled: bool  # the runner must not get another job
    step: str | None  # in which the attempt has ended
    step_errors: tuple[str, ...]


type Message = Run | Ready | Committing | RolledBack | Committed | Completed | Recounted | Ended

#: Each pickle is preceded by its length.
_LENGTH = struct.Struct("!Q")

#: The most bytes that one read takes.
_CHUNK = 2**16

#: A message with up to so many characters of output goes into the socket in one piece.
AT_ONCE = 1_000


class Channel:
    """One end of the socket pair."""

    def __init__(self, end: socket.socket) -> None:
        self._end = end
        self._readable = select.poll()  # select() fails for a descriptor above 1,023
        self._readable.register(end, select.POLLIN)
        self._received = bytearray()
        self._sending = threading.Lock()
        self.closed = False  # the other side will send nothing more

    def send(self, message: Message) -> None:
        """Send a message. Raises OSError."""
        data = pickle.dumps(message)
        with self._sending:
            self._end.sendall(_LENGTH.pack(len(data)) + data)

    def receive(self, timeout: float | None) -> Message | None:
        """Return the next message; None if the socket is closed, or silent for ``timeout`` seconds."""
        while (message := self._take()) is None:
            if self.closed or not self._readable.poll(None if timeout is None else timeout * 1000):
                break
            try:
                data = self._end.recv(_CHUNK)
            except ConnectionError:  # the other side has died, with a message unread
                data = b""
            self._received += data
            self.closed = not data
        return message

    def finish(self) -> None:
        """Make the other side see the socket as closed, even if a fork has a copy of this end."""
        self._end.shutdown(socket.SHUT_WR)

    def _take(self) -> Message | None:
        """Remove the first message from what was received, if all of it is there."""
        if len(self._received) < _LENGTH.size:
            return None
        end = _LENGTH.size + _LENGTH.unpack_from(self._received)[0]
        if len(self._received) < end:
            return None
        data = self._received[_LENGTH.size : end]
        del self._received[:end]
        message: Message = pickle.loads(data)  # noqa: S301 - from our own process
        return message
