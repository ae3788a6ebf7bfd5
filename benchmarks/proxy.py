"""A TCP proxy in front of a database server, which adds latency and counts statements.

A statement is what a client asks the server to run: BEGIN and COMMIT too, and several commands in one text
are one. They are counted on the wire, so that it is the same for every driver and every connection.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Self
from urllib.parse import urlsplit

HOST = "127.0.0.1"

#: PostgreSQL's message Terminate.
TERMINATE_MESSAGE = b"X\0\0\0\4"


class StatementCounter:
    """Counts the statements in one client's byte stream, which may arrive in arbitrary chunks."""

    def __init__(self) -> None:
        self.statements = 0
        self.statement_times: list[int] = []  # when each statement came, in ns of the monotonic clock
        self.encrypted = False
        self._unread = bytearray()

    def feed(self, data: bytes) -> None:
        """Parse the next chunk of the stream."""
        self._unread += data
        while not self.encrypted and (size := self._message_size(self._unread)) and size <= len(self._unread):
            self._count_message(self._unread[:size])
            del self._unread[:size]
        self.statement_times += [time.monotonic_ns()] * (self.statements - len(self.statement_times))

    def _message_size(self, unread: bytearray) -> int | None:
        """Return the length of the next message; None if that cannot be told yet."""
        raise NotImplementedError

    def _count_message(self, message: bytearray) -> None:
        raise NotImplementedError


class PostgresStatementCounter(StatementCounter):
    """Counts the messages Query and Execute."""

    TLS_HANDSHAKE = 0x16

    def _message_size(self, unread: bytearray) -> int | None:
        if len(unread) < 5:
            return None
        if unread[0] == self.TLS_HANDSHAKE:
            self.encrypted = True
            return None
        # Startup messages have no type byte before their length.
        return 1 + int.from_bytes(unread[1:5]) if unread[0] else int.from_bytes(unread[:4])

    def _count_message(self, message: bytearray) -> None:
        self.statements += message[0] in b"QE"


class MysqlStatementCounter(StatementCounter):
    """Counts the commands COM_QUERY and COM_STMT_EXECUTE."""

    COMMANDS = (b"\x03", b"\x17")
    CLIENT_SSL = 0x800
    _handshake_seen = False

    def _message_size(self, unread: bytearray) -> int | None:
        return 4 + int.from_bytes(unread[:3], "little") if len(unread) >= 4 else None

    def _count_message(self, message: bytearray) -> None:
        if not self._handshake_seen:
            self._handshake_seen = True
            self.encrypted = bool(int.from_bytes(message[4:6], "little") & self.CLIENT_SSL)
        elif message[3] == 0:  # the first packet of a command
            self.statements += message[4:5] in self.COMMANDS


class Proxy:
    """A proxy for the database at a URL. Use it as a context manager, and connect to its `url`.

    ``delay``: seconds that a round trip takes longer, half of them each way.
    """

    def __init__(self, url: str, *, delay: float = 0.0) -> None:
        parts = urlsplit(url)
        self._counter_class, default_port = (
            (MysqlStatementCounter, 3306) if parts.scheme == "mysql" else (PostgresStatementCounter, 5432)
        )
        self._server = (parts.hostname, parts.port or default_port)
        self._one_way_delay = delay / 2
        self._listener = socket.create_server((HOST, 0))
        self.port: int = self._listener.getsockname()[1]
        user, at, _ = parts.netloc.rpartition("@")
        self.url = parts._replace(netloc=f"{user}{at}{HOST}:{self.port}").geturl()
        self.ports: list[int] = []  # our client ports, as the server sees them
        self.before_disconnect: Callable[[], object] = lambda: None  # called on PostgreSQL's Terminate
        self._counters: list[StatementCounter] = []
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._accepting = threading.Thread(target=self._accept, daemon=True)

    def __enter__(self) -> Self:
        self._accepting.start()
        return self

    def __exit__(self, *_: object) -> None:
        _shut_down_socket(self._listener)
        self._accepting.join()
        for each in self._sockets:
            _shut_down_socket(each)
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *self._sockets):
            each.close()

    def statement_count(self) -> int:
        """Return the number of statements so far. Raises RuntimeError if a connection is encrypted."""
        if any(counter.encrypted for counter in self._counters):
            raise RuntimeError("Statements cannot be counted on an encrypted connection.")
        return sum(counter.statements for counter in self._counters)

    def statement_times(self) -> list[int]:
        """Return when each statement came, in order, in nanoseconds of the monotonic clock."""
        return sorted(instant for counter in self._counters for instant in counter.statement_times)

    def _accept(self) -> None:
        with suppress(OSError):  # the listener was shut down
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                try:
                    self._sockets.append(server := socket.create_connection(self._server))
                except OSError:
                    _shut_down_socket(client)
                    continue
                self.ports.append(server.getsockname()[1])
                self._counters.append(counter := self._counter_class())
                thread = threading.Thread(target=self._serve, args=(client, server, counter), daemon=True)
                self._threads.append(thread)
                thread.start()

    def _serve(self, client: socket.socket, server: socket.socket, counter: StatementCounter) -> None:
        """Forward both ways, and then close the sockets.

        On MariaDB each job connects anew, and `select` refuses descriptors from 1,024 on.
        """
        with client, server:
            replies = threading.Thread(target=self._forward, args=(server, client, None), daemon=True)
            replies.start()
            self._forward(client, server, counter)
            replies.join()

    def _forward(self, source: socket.socket, sink: socket.socket, counter: StatementCounter | None) -> None:
        """Forward each chunk after the delay, and keep reading in the meantime, as a network does."""
        held: deque[tuple[float, bytes]] = deque()
        sources = [source]
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while sources or held:
                # Not poll or epoll: these wait for whole milliseconds.
                timeout = max(0.0, held[0][0] - time.monotonic()) if held else None
                if select.select(sources, [], [], timeout)[0]:
                    if data := source.recv(65_536):
                        held.append((time.monotonic() + self._one_way_delay, data))
                        if counter:
                            counter.feed(data)
                        if counter and data == TERMINATE_MESSAGE:
                            self.before_disconnect()
                    else:
                        sources = []
                while held and held[0][0] <= time.monotonic():
                    sink.sendall(held.popleft()[1])
        _shut_down_socket(sink)


def _shut_down_socket(each: socket.socket) -> None:
    with suppress(OSError):
        each.shutdown(socket.SHUT_RDWR)
