"""Constants and records shared by the outbox and the RabbitMQ integration."""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import UUID

#: The queues of the package's own jobs.
OUTBOX, MESSAGES, INBOX = QUEUES = "outbox", "messages", "inbox"

#: The names of the built-in jobs for the outbox and RabbitMQ. Incoming messages get one job name per broker
#: queue, which starts with ``RECEIVE``.
DELIVER = "django_backwave.outbox.deliver"
PUBLISH = "django_backwave.amqp.publish"
FLUSH = "django_backwave.amqp.flush"
RECEIVE = "django_backwave.amqp.receive:"

#: The job that publishes a sequence's messages has a key made of this prefix and the sequence's name.
SEQUENCE = "sequence:"

#: The maximum length of a sequence's name, and of the name of a broker queue that has a handler.
SEQUENCE_LENGTH = BROKER_QUEUE_LENGTH = 200

JSON = "application/json"

#: The job header that stores the properties of a received message that don't fit into the job's argument.
PROPERTIES = "backwave-properties"

#: The tracing headers, which are copied between a job and a message. No other header is copied.
TRACE_HEADERS = ("traceparent", "tracestate", "sentry-trace", "baggage")


class Outbound(NamedTuple):
    """A message to send. ``body`` is text, or encoded bytes if ``base64``. ``expiration``: milliseconds."""

    id: str
    exchange: str
    routing_key: str
    body: str
    type: str = ""
    headers: Mapping[str, Any] | None = None
    content_type: str = JSON
    content_encoding: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    priority: int | None = None
    expiration: int | None = None
    mandatory: bool = True
    base64: bool = False

    def __repr__(self) -> str:
        return f"<Outbound {self.id} {self.exchange!r} {self.routing_key!r}>"

    def __sentry_repr__(self) -> str:
        """Return the short repr. Otherwise Sentry would list the tuple's items, including the body."""
        return repr(self)

    def stored(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        defaults = self._field_defaults
        return {name: value for name, value in self._asdict().items() if value != defaults.get(name, ...)}


def is_json(content_type: str) -> bool:
    """Whether a body with this content type is JSON. An empty content type counts as JSON."""
    media = content_type.partition(";")[0].strip().lower()
    return media in ("", JSON, "text/json") or media.endswith("+json")


def trace_headers_in(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return the tracing headers, leaving out any that is longer than W3C allows."""
    found = ((name, headers.get(name)) for name in TRACE_HEADERS)
    return {name: value for name, value in found if isinstance(value, str) and len(value) <= 8192}


def received_message_id(source: str, message_id: str) -> UUID:
    """Return the id of the row that records a received message, as a hash of its source and message id."""
    # NUL is a safe separator, because no source contains it.
    digest = blake2b(f"{source}\0{message_id}".encode(errors="surrogatepass"), digest_size=16).digest()
    return UUID(bytes=digest, version=5)  # MariaDB refuses a UUID without a version


def redelivery_marker_id(received: UUID) -> UUID:
    """Return the id of the row that records that a consumer has tried a redelivered message."""
    # No real source is empty, so this id can't collide with a message's id.
    return received_message_id("", received.hex)


def snooze_seconds(attempt: int, *, longest: float, jitter: float) -> float:
    """Return the delay before retrying an unavailable broker or database: about 2, 4, 8 seconds and so on."""
    return min(longest, 2.0 ** min(attempt, 20)) * (1 - jitter / 4)
