"""A RabbitMQ connection with its own thread, so that a slow handler can't stop its heartbeats."""

import os
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pika
from pika.adapters.select_connection import IOLoop

from django_backwave.amqp.broker_settings import Broker
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.store.database import clock

HEARTBEAT = 30
CONNECT_WITHIN = 10.0
CLOSE_WITHIN = 5.0

#: The first and the longest pause before reconnecting. The pause doubles with each lost connection.
FIRST_PAUSE = 1.0
LONGEST_PAUSE = 10.0

#: A connection that has lasted this long resets the pause.
LASTING = 30.0

#: The time between two calls of ``_on_tick``.
TICK = 0.5

#: AMQP's code for a missing exchange or broker queue.
NOT_FOUND = 404


def parameters(broker: Broker, role: str) -> pika.ConnectionParameters:
    """Return pika's parameters. RabbitMQ shows the role in its list of connections."""
    context = ssl.create_default_context() if broker.tls is True else broker.tls
    return pika.ConnectionParameters(
        host=broker.host,
        port=broker.port,
        virtual_host=broker.vhost,
        credentials=pika.PlainCredentials(broker.user, broker.password),
        ssl_options=pika.SSLOptions(context, broker.host) if context else None,
        heartbeat=HEARTBEAT,
        stack_timeout=CONNECT_WITHIN,
        # With a lower limit, pika would drop the connection at a large message, and then get it again.
        max_inbound_message_body_size=pika.ConnectionParameters.MAX_INBOUND_MESSAGE_BODY_SIZE_LIMIT,
        client_properties={"connection_name": f"backwave {role} {socket.gethostname()}:{os.getpid()}"},
    )


def words_of(error: BaseException) -> str:
    """Return the reason in one of pika's errors, which it may have wrapped several times."""
    if hasattr(error, "reply_text"):
        return f"{error.args[0]} {error.reply_text}"
    for inner in (error.__cause__, getattr(error, "exception", None), *getattr(error, "exceptions", ())[-1:]):
        if inner is not None:
            return words_of(inner)
    if error.args and isinstance(error.args[0], BaseException):
        return words_of(error.args[0])
    return str(error) or type(error).__name__


class Connection:
    """Reconnects after each loss. Its thread calls the ``_on_...`` methods, which subclasses implement."""

    def __init__(self, broker: Broker, role: str) -> None:
        self._broker, self._parameters = broker, parameters(broker, role)
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._loop: IOLoop | None = None
        self._pika: Any = None
        self.thread = threading.Thread(target=self._run, name=f"backwave-{role}", daemon=True)

    def start(self) -> None:
        """Start the thread, unless it has been started."""
        with self._lock:
            if self.thread.ident is None:
                self.thread.start()

    def stop(self) -> None:
        """Send what is left, close the connection, and end the thread."""
        self._stopped.set()
        self.call(self._close)
        if self.thread.is_alive():
            self.thread.join(CLOSE_WITHIN)

    def call(self, function: Callable[[], object]) -> None:
        """Run a function in the connection's thread, unless the connection is lost first."""
        with self._lock:
            if self._loop is not None:
                self._loop.add_callback_threadsafe(function)  # type: ignore[arg-type] # it ignores the value

    def _opened(self) -> None:
        raise NotImplementedError

    def _tick(self) -> None:
        pass

    def _lost(self, error: BrokerUnavailable) -> None:
        raise NotImplementedError

    def _drop(self, error: Exception) -> None:
        """End the connection immediately. pika's public ``close`` waits for a reply, which may never come."""
        self._pika._terminate_stream(error)

    def _run(self) -> None:
        pause = FIRST_PAUSE
        while not self._stopped.is_set():
            began = clock.monotonic()
            reason = self._serve()
            self._lost(BrokerUnavailable(f"{self._broker}: {words_of(reason)}"))
            pause = FIRST_PAUSE if clock.monotonic() - began > LASTING else pause
            self._stopped.wait(pause * (1 - clock.chance() / 4))
            pause = min(2 * pause, LONGEST_PAUSE)

    def _serve(self) -> BaseException:
        """Run one connection to its end, and return the reason."""
        loop, reasons = IOLoop(), list[BaseException]()

        def closed(_: object, reason: BaseException) -> None:
            reasons.append(reason)
            loop.stop()

        try:
            self._pika = pika.SelectConnection(
                self._parameters, lambda _: self._opened(), closed, closed, loop
            )
            with self._lock:
                self._loop = loop
            loop.call_later(TICK, self._ticking)
            loop.start()
        except Exception as error:  # whatever the error, the next connection starts from scratch
            reasons.insert(0, error)
            with suppress(Exception):
                self._drop(error)
                loop.call_later(TICK, loop.stop)
                loop.start()  # running the loop closes the socket
        finally:
            with self._lock:
                self._loop = None
            loop.close()
        return reasons[0]

    def _ticking(self) -> None:
        self._pika.ioloop.call_later(TICK, self._ticking)
        if self._stopped.is_set():
            self._close()
        elif self._pika.is_open:
            self._tick()

    def _close(self) -> None:
        if not (self._pika.is_closing or self._pika.is_closed):
            self._pika.close()
