"""Validates a message before it is stored, because a worker can't fix one that AMQP can't represent."""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypedDict
from uuid import UUID

from django_backwave.amqp import content
from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.payload import to_plain_json
from django_backwave.core.bridge import JSON, Outbound, is_json
from django_backwave.core.policy import seconds_in_range
from django_backwave.core.real_numbers import to_plain_number
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.exceptions import InvalidMessage
from django_backwave.logs import get_logger

logger = get_logger("rabbitmq")

#: The size limit of AMQP's short strings.
MAX_SHORT_STRING_BYTES = 255

#: The size limit of all headers as JSON. They must fit into one frame of 128 KiB.
MAX_HEADERS_BYTES = 16 * 1024

#: The most levels of nested lists and dicts in a header.
MAX_HEADER_DEPTH = 10

#: RabbitMQ refuses a longer expiration.
LONGEST_EXPIRATION = timedelta(days=3650)

#: The pseudo-queue of RabbitMQ's "direct reply-to" feature. The routing keys of such replies start with it.
_DIRECT_REPLY = "amq.rabbitmq.reply-to"


class Properties(TypedDict, total=False):
    """The options of ``publish`` that describe a message."""

    type: str
    headers: Mapping[str, Any] | None
    content_type: str
    content_encoding: str
    correlation_id: str | int | UUID | None
    reply_to: str
    priority: int | None
    expiration: float | timedelta | None
    mandatory: bool


def validate_properties(given: Properties) -> dict[str, Any]:
    """Return the validated properties that the messages of one call share. Raises InvalidMessage."""
    for name in given.keys() - _CHECKS.keys():
        raise TypeError(f"A message has no option {name!r}. There are: {', '.join(_CHECKS)}.")
    return {name: _CHECKS[name](value, name) for name, value in given.items()}


def validate_message(id: str, exchange: Any, routing_key: Any, body: Any, shared: dict[str, Any]) -> Outbound:
    """Return a validated message with the properties in ``shared``. Raises InvalidMessage."""
    exchange, routing_key = (
        _check_short_string(exchange, "exchange"),
        _check_short_string(routing_key, "routing_key"),
    )
    fields = shared | _encode_body(body, shared.get("content_type", JSON), shared.get("content_encoding", ""))
    if not exchange and routing_key.startswith(f"{_DIRECT_REPLY}."):
        # RabbitMQ 3 reports a mandatory direct reply as unroutable even after delivering it.
        fields["mandatory"] = False
    return Outbound(id, exchange, routing_key, **fields)


def body_bytes(message: Outbound) -> bytes:
    """Return the message's body as the bytes to send."""
    if message.base64:
        return b64decode(message.body)
    try:
        return content.encode_and_compress(
            message.body, content.parse_content_properties(message.content_type, message.content_encoding)
        )
    except ValueError:  # a stored message may have text that doesn't fit its charset, and means UTF-8
        logger.warning(
            "action=charset_ignored message=%s content_type=%r: the charset is unknown or can't hold the "
            "text, which is sent as UTF-8",
            *(message.id, message.content_type),
        )
        return message.body.encode()


def _encode_body(body: Any, content_type: str, content_encoding: str) -> dict[str, Any]:
    declared, as_json = (
        content.parse_content_properties(content_type, content_encoding),
        is_json(content_type),
    )
    if isinstance(body, bytes | bytearray | memoryview):
        if as_json and not (declared.packed or declared.unknown):
            _require_json(bytes(body), declared.charset)
        return {"body": b64encode(body).decode(), "base64": True}
    if declared.unknown:
        raise InvalidMessage(
            f"The content_encoding {declared.unknown[0]!r} is unknown. Use gzip, deflate or a charset, or "
            "encode the body yourself and pass bytes."
        )
    text = _body_as_text(body, content_type)
    if as_json and not declared.charset.lower().startswith("utf"):
        text = json.dumps(decode_json(text), separators=(",", ":"))  # ASCII escapes fit every charset
    try:
        content.encode_and_compress(text, declared._replace(packed=()))
    except UnicodeEncodeError as error:
        raise InvalidMessage(
            f"The charset {declared.charset!r} has no {text[error.start]!r}, which the message's body "
            "holds. Use utf-8."
        ) from None
    except ValueError as error:
        raise InvalidMessage(str(error)) from None
    return {"body": text}


def _require_json(data: bytes, charset: str) -> None:
    try:
        decode_json(content.decode_text(data, charset))
    except ValueError, RecursionError:
        raise InvalidMessage(
            f"The body {short_repr(data)} is not JSON, which its content_type says. Name its type, such as "
            'content_type="application/octet-stream".'
        ) from None


def _body_as_text(body: Any, content_type: str) -> str:
    as_json = is_json(content_type)
    if not (as_json or isinstance(body, str)):
        raise InvalidMessage(
            f"A message's body must be a string or bytes for the type {content_type!r}, "
            f"got {short_repr(body)}."
        )
    plain = _to_plain_json(body, "body")
    if as_json and isinstance(plain, str) and _is_json_document(plain):
        raise InvalidMessage(
            f"The body {short_repr(body)} is JSON already, and would be encoded twice. Pass the value itself."
        )
    return encode_json(plain) if as_json else str(plain)


def _is_json_document(text: str) -> bool:
    with suppress(ValueError, RecursionError):
        return isinstance(decode_json(text), dict | list)
    return False


def _to_plain_json(value: Any, what: str) -> Any:
    try:
        return to_plain_json(value, convert=True)
    except (TypeError, ValueError) as error:
        raise InvalidMessage(
            f"{error} in the message's {what}. Pass JSON values, which may hold dates, Decimals and UUIDs."
        ) from None


def _check_short_string(value: Any, what: str) -> str:
    if (
        not isinstance(value, str)
        or len(text := _to_plain_json(value, what).encode()) > MAX_SHORT_STRING_BYTES
    ):
        raise InvalidMessage(
            f"A message's {what} must be a string of at most {MAX_SHORT_STRING_BYTES} bytes, "
            f"got {short_repr(value)}."
        )
    return str(text.decode())


def _check_correlation_id(value: Any, what: str) -> str:
    value = to_plain_number(value)
    is_id = isinstance(value, int | UUID) and not isinstance(value, bool)
    return "" if value is None else _check_short_string(str(value) if is_id else value, what)


def _check_reply_to(value: Any, what: str) -> str:
    if value == _DIRECT_REPLY:
        raise InvalidMessage(
            f"reply_to can't be {value!r}: those replies go to the sender's own connection, and a worker "
            "doesn't read there. Name a broker queue that has an @on_message."
        )
    return _check_short_string(value, what)


def _check_priority(value: Any, what: str) -> int | None:
    value = to_plain_number(value)
    if value is not None and (isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 255):
        raise InvalidMessage(
            f"A message's {what} must be a whole number from 0 to 255, got {short_repr(value)}."
        )
    return None if value is None else int(value)


def _check_expiration(value: Any, what: str) -> int | None:
    if value is None:
        return None
    if (seconds := seconds_in_range(value, below=LONGEST_EXPIRATION.total_seconds())) is None:
        raise InvalidMessage(
            f"A message's {what} must be seconds or a timedelta, from 0 to 10 years, "
            f"got {short_repr(value)}. For AMQP's '60000', write 60."
        )
    return round(seconds * 1000)


def _check_bool(value: Any, what: str) -> bool:
    if not isinstance(value, bool):
        raise InvalidMessage(f"A message's {what} must be True or False, got {short_repr(value)}.")
    return value


def _check_headers(given: Any, _: str) -> dict[str, Any] | None:
    if not isinstance(given, Mapping | None):
        raise InvalidMessage(f"A message's headers must be a dict or None, got {short_repr(given)}.")
    headers: dict[str, Any] = _to_plain_json(given or {}, "headers")
    for value in _header_leaf_values(headers, 0):
        if isinstance(value, int) and not -(2**63) <= value < 2**63:
            raise InvalidMessage(
                f"AMQP's headers hold numbers of 64 bits, got {short_repr(value)}. Pass a string."
            )
    for name in headers.keys() & {"CC", "BCC"}:
        if not isinstance(headers[name], list):
            raise InvalidMessage(
                f"RabbitMQ reads the header {name} as a list of routing keys, "
                f"got {short_repr(headers[name])}. Pass a list, or choose another name."
            )
    if (size := len(encode_json(headers).encode())) > MAX_HEADERS_BYTES:
        raise InvalidMessage(
            f"A message's headers may be {MAX_HEADERS_BYTES:,} bytes of JSON, got {size:,}. "
            "Move data to the body."
        )
    return headers or None


def _header_leaf_values(value: Any, depth: int) -> Iterator[Any]:
    if depth > MAX_HEADER_DEPTH:
        raise InvalidMessage(
            f"A message's headers are nested deeper than {MAX_HEADER_DEPTH} levels. Use the body."
        )
    if isinstance(value, dict):
        for name in value:
            _check_short_string(name, "header name")
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from _header_leaf_values(each, depth + 1)
    else:
        yield value


_CHECKS: dict[str, Callable[[Any, str], Any]] = {
    "type": _check_short_string,
    "headers": _check_headers,
    "content_type": _check_short_string,
    "content_encoding": _check_short_string,
    "correlation_id": _check_correlation_id,
    "reply_to": _check_reply_to,
    "priority": _check_priority,
    "expiration": _check_expiration,
    "mandatory": _check_bool,
}
