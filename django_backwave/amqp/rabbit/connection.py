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

HEARTBEAT_SECONDS = 30
CONNECT_TIMEOUT_SECONDS = 10.0
CLOSE_TIMEOUT_SECONDS = 5.0

#: The first and the longest pause before reconnecting. The pause doubles with each lost connection.
FIRST_PAUSE_SECONDS = 1.0
MAX_PAUSE_SECONDS = 10.0

#: If a connection has lasted this long, the pause before reconnecting starts again at its shortest.
STABLE_AFTER_SECONDS = 30.0

#: How often the connection's thread does its periodic work in ``_on_tick``, such as checking timeouts.
TICK_SECONDS = 0.5

#: AMQP's code for a missing exchange or broker queue.
NOT_FOUND = 404


def connection_parameters(broker: Broker, role: str) -> pika.ConnectionParameters:
    """Return pika's connection parameters. ``role`` goes into the connection name that RabbitMQ shows."""
    context = ssl.create_default_context() if broker.tls is True else broker.tls
    return pika.ConnectionParameters(
        host=broker.host,
        port=broker.port,
        virtual_host=broker.vhost,
        credentials=pika.PlainCredentials(broker.user, broker.password),
        ssl_options=pika.SSLOptions(context, broker.host) if context else None,
        heartbeat=HEARTBEAT_SECONDS,
        stack_timeout=CONNECT_TIMEOUT_SECONDS,
        # Accept messages of any size. Above the limit pika drops the connection, and since RabbitMQ then
        # redelivers the message, that would repeat forever.
        max_inbound_message_body_size=pika.ConnectionParameters.MAX_INBOUND_MESSAGE_BODY_SIZE_LIMIT,
        client_properties={"connection_name": f"backwave {role} {socket.gethostname()}:{os.getpid()}"},
    )


def describe_pika_error(error: BaseException) -> str:
    """Return the reason in one of pika's errors, which it may have wrapped several times."""
    if hasattr(error, "reply_text"):
        return f"{error.args[0]} {error.reply_text}"
    for inner in (error.__cause__, getattr(error, "exception", None), *getattr(error, "exceptions", ())[-1:]):
        if inner is not None:
            return describe_pika_error(inner)
    if error.args and isinstance(error.args[0], BaseException):
        return describe_pika_error(error.args[0])
    return str(error) or type(error).__name__


class Connection:
    """A RabbitMQ connection that runs in its own thread, and reconnects whenever it is lost.

    Subclasses implement the ``_on_...`` methods, which that thread calls.
    """

    def __init__(self, broker: Broker, role: str) -> None:
        self._broker, self._parameters = broker, connection_parameters(broker, role)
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
            self.thread.join(CLOSE_TIMEOUT_SECONDS)

    def call(self, function: Callable[[], object]) -> None:
        """Run a function in the connection's thread, unless the connection is lost first."""
        with self._lock:
            if self._loop is not None:
                self._loop.add_callback_threadsafe(function)  # type: ignore[arg-type] # it ignores the value

    def _on_open(self) -> None:
        raise NotImplementedError

    def _on_tick(self) -> None:
        pass

    def _on_connection_lost(self, error: BrokerUnavailable) -> None:
        raise NotImplementedError

    def _abort_connection(self, error: Exception) -> None:
        """End the connection immediately. pika's public ``close`` waits for a reply, which may never come."""
        self._pika._terminate_stream(error)

    def _run(self) -> None:
        pause = FIRST_PAUSE_SECONDS
        while not self._stopped.is_set():
            began = clock.monotonic()
            reason = self._run_one_connection()
            self._on_connection_lost(BrokerUnavailable(f"{self._broker}: {describe_pika_error(reason)}"))
            pause = FIRST_PAUSE_SECONDS if clock.monotonic() - began > STABLE_AFTER_SECONDS else pause
            self._stopped.wait(pause * (1 - clock.random_fraction() / 4))
            pause = min(2 * pause, MAX_PAUSE_SECONDS)

    def _run_one_connection(self) -> BaseException:
        """Connect, run pika's I/O loop until the connection ends, and return the reason why it ended."""
        loop, reasons = IOLoop(), list[BaseException]()

        def closed(_: object, reason: BaseException) -> None:
            reasons.append(reason)
            loop.stop()

        try:
            self._pika = pika.SelectConnection(
                self._parameters, lambda _: self._on_open(), closed, closed, loop
            )
            with self._lock:
                self._loop = loop
            loop.call_later(TICK_SECONDS, self._tick_and_reschedule)
            loop.start()
        except Exception as error:  # whatever the error, the next connection starts from scratch
            reasons.insert(0, error)
            with suppress(Exception):
                self._abort_connection(error)
                loop.call_later(TICK_SECONDS, loop.stop)
                loop.start()  # running the loop closes the socket
        finally:
            with self._lock:
                self._loop = None
            loop.close()
        return reasons[0]

    def _tick_and_reschedule(self) -> None:
        self._pika.ioloop.call_later(TICK_SECONDS, self._tick_and_reschedule)
        if self._stopped.is_set():
            self._close()
        elif self._pika.is_open:
            self._on_tick()

    def _close(self) -> None:
        if not (self._pika.is_closing or self._pika.is_closed):
            self._pika.close()
