"""Reads the bodies of the RabbitMQ messages that jobs store, sent and received, for ``find()``."""

from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from uuid import UUID

from django.db.models import Q

from django_backwave.amqp import content
from django_backwave.amqp.incoming import Message
from django_backwave.core.bridge import PROPERTIES, PUBLISH, RECEIVE, Outbound
from django_backwave.core.text.jsontext import decode_json
from django_backwave.operations.argument_matching import ArgumentMatcher
from django_backwave.operations.payload_scan import scan_columns


def find_message_jobs(matcher: ArgumentMatcher, *, using: str) -> set[UUID]:
    """Return the ids of the jobs with a message whose body has one of the matcher's strings."""
    bodies = _scan_bodies(using) if matcher.has_strings else ()
    return {pk for pk, body in bodies if matcher.matches_message(body)}


def _scan_bodies(using: str) -> Iterator[tuple[UUID, str]]:
    """Yield the body of each stored message as text, with its job's id. A job may have many messages."""
    has_messages = Q(name=PUBLISH) | Q(name__startswith=RECEIVE)
    for pk, name, payload, headers in scan_columns(has_messages, "name", "payload", "headers", using=using):
        # The search of the arguments covers a damaged payload.
        with suppress(AttributeError, LookupError, TypeError, ValueError, RecursionError):
            [stored] = decode_json(payload)["args"]
            if name == PUBLISH:
                yield from ((pk, _sent_body(Outbound(**each))) for each in stored)
            else:
                properties = decode_json(headers or "{}").get(PROPERTIES, {})
                yield pk, _body_as_text(Message.from_stored(stored, properties))


def _sent_body(message: Outbound) -> str:
    if not message.base64:
        return str(message.body)  # it is compressed and encoded only when it is sent
    return _body_as_text(
        Message(
            raw=b64decode(message.body),
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            headers=dict(message.headers or {}),
        )
    )


def _body_as_text(message: Message) -> str:
    """Return a body without its compression. If it is not what its properties declare, read it as UTF-8."""
    declared = content.parse_content_properties(message.content_type, message.content_encoding)
    data = message.raw
    with suppress(ValueError):
        data = message.unpacked
        return content.decode_text(data, declared.charset)
    return data.decode(errors="replace")
