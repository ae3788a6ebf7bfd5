"""The names and records of the bridge: the outbox, and messages to and from RabbitMQ."""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import UUID

#: The queues of the package's own jobs.
OUTBOX, MESSAGES, INBOX = QUEUES = "outbox", "messages", "inbox"

#: Their job names. Each broker queue has one of its own, which starts with ``RECEIVE``.
DELIVER = "django_backwave.outbox.deliver"
PUBLISH = "django_backwave.amqp.publish"
FLUSH = "django_backwave.amqp.flush"
RECEIVE = "django_backwave.amqp.receive:"

#: The key of a sequence's flush is this and the sequence.
SEQUENCE = "sequence:"

#: Characters of a sequence, and of the name of a broker queue with a handler.
SEQUENCE_LENGTH = BROKER_QUEUE_LENGTH = 200

JSON = "application/json"

#: The header of a received message's job with the properties that its argument has no place for.
PROPERTIES = "backwave-properties"

#: Headers that carry a trace. Only these pass between a job and a message: the others are the project's own.
TRACE_HEADERS = ("traceparent", "tracestate", "sentry-trace", "baggage")


class Outbound(NamedTuple):
    """A message to send. ``body`` is its text, or its bytes if ``base64``; ``expiration`` is milliseconds."""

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
        """Sentry would list a tuple's items, and so send the body."""
        return repr(self)

    def stored(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        defaults = self._field_defaults
        return {name: value for name, value in self._asdict().items() if value != defaults.get(name, ...)}


def is_json(content_type: str) -> bool:
    """Whether a body of this type is JSON. One without a type is taken to be."""
    media = content_type.partition(";")[0].strip().lower()
    return media in ("", JSON, "text/json") or media.endswith("+json")


def trace_in(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return the headers that carry a trace. One that is longer than W3C allows is left out."""
    found = ((name, headers.get(name)) for name in TRACE_HEADERS)
    return {name: value for name, value in found if isinstance(value, str) and len(value) <= 8192}


def received_id(source: str, message_id: str) -> UUID:
    """Return the id under which a message is remembered. A source has no NUL, so that can separate them."""
    digest = blake2b(f"{source}\0{message_id}".encode(errors="surrogatepass"), digest_size=16).digest()
    return UUID(bytes=digest, version=5)  # MariaDB refuses a UUID without a version


def tried_id(received: UUID) -> UUID:
    """Return the id of the row which says that a consumer has tried a redelivered message."""
    return received_id("", received.hex)  # no real source is empty


def snooze_after(attempt: int, *, longest: float, jitter: float) -> float:
    """Return the seconds until the next try at something that is away: 2, 4, 8 and so on."""
    return min(longest, 2.0 ** min(attempt, 20)) * (1 - jitter / 4)
