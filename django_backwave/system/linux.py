"""What only Linux can do: tell the state of other processes, signal one at our death, and probe a socket."""

import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

#: The beginning of ``struct tcp_info``, of which it reads ``tcpi_retransmits`` and ``tcpi_last_ack_recv``.
_TCP_INFO = struct.Struct("=2xB53xI")

#: Fewer retransmissions in a row happen on a healthy network too.
_FAILED_RETRANSMISSIONS = 3


class Stat(NamedTuple):
    """Some fields of ``/proc/PID/stat``."""

    is_dead: bool  # only its main thread, if it has others
    parent: int
    group: int
    threads: int
    started: int  # clock ticks since the boot

    @classmethod
    def of(cls, pid: int) -> Self:
        """Read them. Raises OSError."""
        return cls.parse(Path(f"/proc/{pid}/stat").read_bytes())

    @classmethod
    def parse(cls, line: bytes) -> Self:
        """Take them from the file's content."""
        fields = line.rpartition(b")")[2].split()  # the program's name may have spaces and brackets
        return cls(fields[0] in (b"Z", b"X"), *(int(fields[each]) for each in (1, 2, 17, 19)))


class Life:
    """Whether a process still runs. Its file stays open, so a later one with its id is not taken for it."""

    def __init__(self, pid: int) -> None:
        self._stat: int | None = None
        with suppress(FileNotFoundError, ProcessLookupError):
            self._stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY)

    @property
    def is_over(self) -> bool:
        """Whether all of its threads have ended."""
        if self._stat is None:
            return True
        try:
            stat = Stat.parse(os.pread(self._stat, 1024, 0))
        except (FileNotFoundError, ProcessLookupError):
            return True
        return stat.is_dead and stat.threads <= 1

    def close(self) -> None:
        """Close the file."""
        if self._stat is not None:
            os.close(self._stat)
            self._stat = None


def is_caught(number: int) -> bool:
    """Whether this process has a handler for a signal, even one that C code has set."""
    with suppress(OSError, IndexError):
        mask = Path("/proc/self/status").read_bytes().partition(b"\nSigCgt:")[2].split()[0]
        return bool(int(mask, 16) >> (number - 1) & 1)
    return False


def keep_alive(end: socket.socket, *, every: int, probes: int) -> bool:
    """Make an idle socket fail once its peer misses some probes. Return False if it has its own settings."""
    if sys.platform == "linux":
        tcp = socket.IPPROTO_TCP
        ours = {socket.TCP_KEEPIDLE: every, socket.TCP_KEEPINTVL: every, socket.TCP_KEEPCNT: probes}
        with suppress(OSError), socket.socket() as fresh:  # a Unix socket has no such options
            is_on = end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if is_on and all(end.getsockopt(tcp, each) == fresh.getsockopt(tcp, each) for each in ours):
                for option, value in ours.items():
                    end.setsockopt(tcp, option, value)
                return True
    return False


def is_unacknowledged(end: socket.socket, *, seconds: float) -> bool:
    """Whether a socket keeps resending data to a peer that has acknowledged nothing for so many seconds.

    A peer that only stops reading gets probes, and no data. A socket's own ``TCP_USER_TIMEOUT`` comes first.
    """
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            if not end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
                info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
                retransmissions, milliseconds_since_ack = _TCP_INFO.unpack(info)
                return bool(
                    retransmissions >= _FAILED_RETRANSMISSIONS and milliseconds_since_ack >= seconds * 1000
                )
    return False


def signal_when_cut(tether: int, pid: int, number: int) -> None:
    """Make Linux signal a process, or the group ``-pid``, when a pipe's other end closes, as at our death."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # a sandbox may not have it
            fcntl.fcntl(tether, fcntl.F_SETOWN, pid)
            fcntl.fcntl(tether, fcntl.F_SETSIG, number)
            fcntl.fcntl(tether, fcntl.F_SETFL, os.O_ASYNC)
