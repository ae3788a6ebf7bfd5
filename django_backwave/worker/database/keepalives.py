"""Makes a handler's connection fail within half a minute if its server has vanished.

By default TCP waits for two hours on an idle connection, and for a quarter of an hour after sending a query.
Keepalives cover the first case, and ``cut_unacknowledged`` the second. ``TCP_USER_TIMEOUT`` would cover both,
but Linux also applies it to a healthy server that stops reading, as when a ``COPY`` waits for a lock.
"""

import math
import os
import socket
from contextlib import suppress
from typing import Any, NamedTuple

from django_backwave import system
from django_backwave.store.database.timeouts import probe_client
from django_backwave.store.database.unresponsive import socket_of
from django_backwave.worker import clock
from django_backwave.worker.database.sessions import KEEPALIVE

#: After this long without a response, client and server each drop the connection.
SILENCE = 30

#: The first probe is sent after one interval.
_PROBES = SILENCE // KEEPALIVE - 1

#: How often sockets are checked for data that the server doesn't acknowledge.
_CHECK_EVERY = 1.0


class _Socket(NamedTuple):
    """A connection's socket. The inode shows whether the descriptor has been closed and reused."""

    descriptor: int
    inode: int

    def is_open(self) -> bool:
        try:
            return os.fstat(self.descriptor).st_ino == self.inode
        except OSError:
            return False


#: The sockets on which ``enable`` has set keepalives. Sockets are stored instead of connections, because
#: mysqlclient locks a connection during a query.
_watched: set[_Socket] = set()

_checked_at = -math.inf


def enable(connection: Any) -> None:
    """Enable TCP keepalives on a new connection, unless the project has configured its own.

    They are set on the socket instead of the database driver's options, so that they also work with a pool
    and with mysqlclient.
    """
    raw = connection.connection
    if (twin := socket_of(raw)) is None:
        return
    with twin:
        if not system.keep_alive(twin, every=KEEPALIVE, probes=_PROBES):
            return
        _watched.add(_Socket(raw.fileno(), os.fstat(twin.fileno()).st_ino))
    if connection.vendor == "postgresql" and connection.autocommit:
        probe_client(connection, every=KEEPALIVE, probes=_PROBES)


def cut_unacknowledged() -> None:
    """Shut down sockets whose data the server doesn't acknowledge. Call this often, outside any handler."""
    global _checked_at
    if clock.monotonic() - _checked_at < _CHECK_EVERY:
        return
    _checked_at = clock.monotonic()
    for each in _watched.copy():
        if not each.is_open():
            _watched.discard(each)
            continue
        with suppress(OSError), system.twin_socket(each.descriptor) as twin:
            if system.is_unacknowledged(twin, seconds=SILENCE) and each.is_open():
                twin.shutdown(socket.SHUT_RDWR)


def forget() -> None:
    """Forget all sockets in a forked child, because they belong to the parent."""
    _watched.clear()
