"""``publish()`` and ``publish_many()``. They only write rows, in the caller's transaction (G16)."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Unpack
from uuid import UUID

from django_backwave import conf
from django_backwave.amqp import outgoing_validation, sequences
from django_backwave.amqp.outgoing_validation import Properties
from django_backwave.amqp.sending import send, with_trace_headers
from django_backwave.amqp.store import message_sequences as outgoing
from django_backwave.base import tenants
from django_backwave.base.ids import new_id
from django_backwave.base.reprs import short_repr
from django_backwave.client import builtin_jobs, hooks, placement
from django_backwave.client.name_checks import check_short_string
from django_backwave.client.options import check_database_alias
from django_backwave.client.receipts import EnqueueTracker, enqueue_in_thread
from django_backwave.core.bridge import SEQUENCE_LENGTH, Outbound
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.exceptions import InvalidMessage

#: The most messages that one job sends. It sends them all before it waits for RabbitMQ's confirms.
MAX_MESSAGES_PER_JOB = 1_000

#: The bytes that a job's payload needs in addition to its messages.
_PAYLOAD_OVERHEAD_BYTES = 25

#: The bytes that are reserved for each message's id.
_MESSAGE_ID_BYTES = 41


def publish(
    exchange: str,
    routing_key: str,
    body: Any,
    *,
    sequence: str | None = None,
    using: str | None = None,
    **properties: Unpack[Properties],
) -> str:
    """Send a message to RabbitMQ if and only if the caller's transaction commits, and return its id.

    The call only writes to the database; a worker sends the message, possibly twice with the same id. Raises
    InvalidMessage or ForeignTransaction before any SQL.

    Args:
        exchange: The exchange. With "", the routing key names a broker queue.
        routing_key: The routing key.
        body: A JSON value; a string for another ``content_type``; or bytes, which go out as they are.
        sequence: Messages with the same sequence arrive in the order of their commits, and their
            transactions wait for each other. Default: any order.
        using: The database alias of your transaction. Default: the jobs' database.
        type: The message's type, for its receiver.
        headers: A dict of JSON values.
        content_type: The body's media type. Default: "application/json".
        content_encoding: "gzip" or "deflate" compresses JSON or text. For bytes it only describes them.
            kombu looks for the charset here, as in "latin-1". To compress for kombu, give "deflate" and the
            header "compression" with the value "application/x-gzip".
        correlation_id: Ties a reply to its request: a string, a whole number or a UUID.
        reply_to: The broker queue for a reply.
        priority: From 0 to 255, for broker queues with priorities.
        expiration: How long it may wait in a broker queue: seconds or a timedelta. Default: no limit.
        mandatory: Whether sending fails if the message reaches no broker queue. Default: True. A
            delayed-message exchange needs False, because it reports each message as unrouted but keeps it.

    Example:
        >>> from django.db import transaction
        >>> with transaction.atomic():
        ...     message_id = publish("orders", "order.paid", {"order": 7})
        >>> [message] = run_jobs()[0].messages  # in production, a worker sends it
        >>> message.routing_key, message.body
        ('order.paid', {'order': 7})
    """
    with EnqueueTracker() as enqueuing:
        using, id, shared = (
            _choose_database(using),
            new_id(),
            outgoing_validation.validate_properties(properties),
        )
        if sequence is not None:
            check_short_string(sequence, "A message's sequence", SEQUENCE_LENGTH, 'For example: "order-17".')
        message = outgoing_validation.validate_message(str(id), exchange, routing_key, body, shared)
        _checked_message_size(message, conf.size_in_bytes("MAX_PAYLOAD"))
        if sequence is None:
            job = builtin_jobs.new_job(send, [message.stored()], id=id)
            builtin_jobs.insert([job], enqueuing, using=using)
            enqueuing.record_write(id)
        else:
            with tenants.assumed(None):  # tenants share a sequence of messages, and so the job that sends it
                job_headers = hooks.headers_for(sequences.flush)
            # One job sends a sequence's messages from many requests, so store the trace headers per message.
            stored = with_trace_headers(message, decode_json(job_headers or "{}")).stored()
            outgoing.append(
                sequence, stored, sequences.new_flush_job(sequence, headers=job_headers), using=using
            )
    return message.id


async def apublish(
    exchange: str,
    routing_key: str,
    body: Any,
    *,
    sequence: str | None = None,
    using: str | None = None,
    **properties: Unpack[Properties],
) -> str:
    """The async version of ``publish``."""
    return await enqueue_in_thread(
        publish, exchange, routing_key, body, sequence=sequence, using=using, **properties
    )


def publish_many(
    messages: Iterable[tuple[str, str, Any]], *, using: str | None = None, **properties: Unpack[Properties]
) -> list[str]:
    """Publish many messages, all or none, and return their ids in order.

    Up to 1,000 share one job, which is several times as fast as ``publish``. They may arrive in any order.

    Args:
        messages: One ``(exchange, routing_key, body)`` for each message.
        using: The database alias of your transaction. Default: the jobs' database.
        **properties: The options of ``publish`` except ``sequence``, for all of the messages.

    Example:
        >>> ids = publish_many([("orders", "order.paid", {"order": order_id}) for order_id in (7, 8)])
        >>> [message.body for message in run_jobs()[0].messages]
        [{'order': 7}, {'order': 8}]
    """
    with EnqueueTracker() as enqueuing:
        using, shared = _choose_database(using), outgoing_validation.validate_properties(properties)
        groups = [_assign_message_ids(group, new_id()) for group in _split_into_jobs(messages, shared)]
        if groups:
            job_headers = hooks.headers_for(send, len(groups))
            jobs = [builtin_jobs.new_job(send, group, id=id, headers=job_headers) for id, group in groups]
            builtin_jobs.insert(jobs, enqueuing, using=using)
            enqueuing.record_write(jobs[0].id)
    return [message["id"] for _, group in groups for message in group]


def _choose_database(using: str | None) -> str:
    return check_database_alias(using, "using of a message") or placement.database_for_write()


def _split_into_jobs(messages: Iterable[Any], shared: dict[str, Any]) -> Iterator[list[Outbound]]:
    """Validate the messages, and yield them in groups that each fit into one job."""
    group: list[Outbound] = []
    max_bytes, size = conf.size_in_bytes("MAX_PAYLOAD"), _PAYLOAD_OVERHEAD_BYTES
    for number, given in enumerate(messages):
        try:
            message = _validate_message_tuple(given, shared)
            needed = _checked_message_size(message, max_bytes)
        except InvalidMessage as error:
            error.add_note(f"It is number {number} of the messages, counted from 0.")
            raise
        if group and (len(group) == MAX_MESSAGES_PER_JOB or size + needed > max_bytes):
            yield group
            group, size = [], _PAYLOAD_OVERHEAD_BYTES
        group.append(message)
        size += needed
    if group:
        yield group


def _validate_message_tuple(given: Any, shared: dict[str, Any]) -> Outbound:
    match given:
        case (exchange, routing_key, body):
            return outgoing_validation.validate_message("", exchange, routing_key, body, shared)
    raise InvalidMessage(
        f"publish_many takes tuples of exchange, routing key and body, got {short_repr(given)}."
    )


def _assign_message_ids(group: Sequence[Outbound], id: UUID) -> tuple[UUID, list[dict[str, Any]]]:
    text = str(id)
    return id, [message.stored() | {"id": f"{text}:{number}"} for number, message in enumerate(group)]


def _checked_message_size(message: Outbound, max_bytes: int) -> int:
    """Return the bytes that a message takes in a job's payload. Raises InvalidMessage if it is too large."""
    size = len(encode_json(message.stored()).encode()) - len(message.id) + _MESSAGE_ID_BYTES
    if size + _PAYLOAD_OVERHEAD_BYTES > max_bytes:
        raise InvalidMessage(
            f"The message for {short_repr(message.routing_key)} takes {size + _PAYLOAD_OVERHEAD_BYTES:,} "
            f"bytes, more than {max_bytes:,}. Store the data elsewhere and send its key, "
            "or raise BACKWAVE['MAX_PAYLOAD']."
        )
    return size
