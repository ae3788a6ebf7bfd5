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

_UNICODE_CHARSETS = ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")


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
                yield from ((pk, text) for each in stored for text in _sent_texts(Outbound(**each)))
            else:
                properties = decode_json(headers or "{}").get(PROPERTIES, {})
                yield from ((pk, text) for text in _possible_texts(Message.from_stored(stored, properties)))


def _sent_texts(message: Outbound) -> list[str]:
    if not message.base64:
        return [str(message.body)]  # it is compressed and encoded only when it is sent
    return _possible_texts(
        Message(
            raw=b64decode(message.body),
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            headers=dict(message.headers or {}),
        )
    )


def _possible_texts(message: Message) -> list[str]:
    """Return a body as text. If it is not what its properties declare, return each way to read it.

    Such a message stays as a dead letter, so an erasure must find it all the more.
    """
    declared = content.parse_content_properties(message.content_type, message.content_encoding)
    with suppress(ValueError):
        return [content.decode_text(message.unpacked, declared.charset)]
    data = message.raw
    for name in ("gzip", "deflate"):
        with suppress(ValueError):
            data = content.decompress(data, name)
    return [data.decode(charset, errors="replace") for charset in _UNICODE_CHARSETS]
