"""Messages in tests, without a broker."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from django_backwave.amqp import outbound
from django_backwave.amqp.incoming import Message
from django_backwave.amqp.links import Answers, Link
from django_backwave.amqp.receivers import Handler, Receiver, declared
from django_backwave.client import discovery
from django_backwave.client.payload import shown
from django_backwave.core.bridge import JSON, Outbound
from django_backwave.ids import new_id
from django_backwave.store import inbox
from django_backwave.testing.autocommit import as_in_autocommit
from django_backwave.worker.running.shards import writing_only_to


class Recorder(Link):
    """The link of ``run_jobs()``. It confirms every message, so that no test reaches a real broker."""

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[Message] = []

    def send(self, messages: Sequence[Outbound], *, within: float, waits: Callable[[], None]) -> Answers:
        """Keep the messages as a receiver would get them."""
        self.sent += map(_as_received, messages)
        return [None] * len(messages)

    def taken(self) -> tuple[Message, ...]:
        """Return the messages that were sent since the last call."""
        sent, self.sent = self.sent, []
        return tuple(sent)


def _as_received(message: Outbound) -> Message:
    fields: dict[str, Any] = message._asdict() | {"headers": dict(message.headers or {})}
    return Message(raw=fields.pop("body").encode(), **fields)


def receive(
    handler: Handler | str,
    body: Any,
    *,
    id: str | None = None,
    exchange: str = "",
    routing_key: str | None = None,
    type: str = "",
    headers: Mapping[str, Any] | None = None,
    content_type: str = JSON,
) -> bool:
    """Apply a message as a consumer does; return False if it was a copy. A handler's error is raised here.

    ``handler`` may be the name of its broker queue. ``body`` may be bytes. Without ``id`` it gets a new one.
    """
    receiver = _receiver(handler)
    shared = outbound.properties(type, headers, content_type)
    message = Message(
        id=str(new_id() if id is None else id),
        raw=body if isinstance(body, bytes) else outbound.encoded(body, content_type).encode(),
        exchange=exchange,
        routing_key=receiver.queue if routing_key is None else routing_key,
        type=type,
        content_type=content_type,
        headers=shared["headers"] or {},
    )
    id, using = receiver.id_of(message), receiver.database
    with as_in_autocommit(), inbox.receiving([receiver.received_id(id)], using=using) as new:
        if new:
            with writing_only_to(using):
                receiver.handle(message, id)
    return bool(new)


def _receiver(handler: Handler | str) -> Receiver:
    discovery.discover_once()
    found = [each for each in declared().values() if handler in (each.handler, each.queue)]
    if len(found) != 1:
        queues = ", ".join(repr(each.queue) for each in found or declared().values()) or "none"
        raise ValueError(
            f"receive() needs the handler of one broker queue, or that queue's name, got {shown(handler)}. "
            f"There are: {queues}."
        )
    return found[0]
