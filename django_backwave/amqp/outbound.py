"""Checks a message before it is stored, because a worker could do nothing about one that AMQP can't hold."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from django_backwave.client.payload import plain_json, shown
from django_backwave.core.bridge import Outbound, is_json
from django_backwave.core.jsontext import decode_json, encode_json
from django_backwave.exceptions import InvalidMessage

#: Bytes of AMQP's short strings, and of all headers as JSON. They must fit into one frame of 128 KiB.
SHORT, HEADERS_SIZE = 255, 16 * 1024

#: Levels of lists and dicts in a header.
DEEPEST = 10


def properties(type: Any, headers: Any, content_type: Any) -> dict[str, Any]:
    """Return the fields that the messages of one call share. Raises InvalidMessage."""
    return {
        "type": _short(type, "type"),
        "headers": _headers(headers),
        "content_type": _short(content_type, "content_type"),
    }


def checked(id: str, exchange: Any, routing_key: Any, body: Any, shared: dict[str, Any]) -> Outbound:
    """Return a message with the ``properties`` in ``shared``. Raises InvalidMessage."""
    text = encoded(body, shared["content_type"])
    return Outbound(id, _short(exchange, "exchange"), _short(routing_key, "routing_key"), text, **shared)


def encoded(body: Any, content_type: str) -> str:
    """Return the text that is sent for a body."""
    as_json = is_json(content_type)
    if isinstance(body, bytes | bytearray) or not (as_json or isinstance(body, str)):
        wanted = "a JSON value, such as a dict" if as_json else f"a string for the type {content_type!r}"
        raise InvalidMessage(f"A message's body must be {wanted}, got {shown(body)}.")
    plain = _plain(body, "body")
    if as_json and isinstance(plain, str) and _is_document(plain):
        raise InvalidMessage(
            f"The body {shown(body)} is JSON already, and would be encoded twice. Pass the value itself."
        )
    return encode_json(plain) if as_json else str(plain)


def _is_document(text: str) -> bool:
    with suppress(ValueError, RecursionError):
        return isinstance(decode_json(text), dict | list)
    return False


def _plain(value: Any, what: str) -> Any:
    try:
        return plain_json(value, convert=True)
    except (TypeError, ValueError) as error:
        raise InvalidMessage(
            f"{error} in the message's {what}. Pass JSON values, which may hold dates, Decimals and UUIDs."
        ) from None


def _short(value: Any, what: str) -> str:
    if not isinstance(value, str) or len(text := _plain(value, what).encode()) > SHORT:
        raise InvalidMessage(
            f"A message's {what} must be a string of at most {SHORT} bytes, got {shown(value)}."
        )
    return str(text.decode())


def _headers(given: Any) -> dict[str, Any] | None:
    if not isinstance(given, Mapping | None):
        raise InvalidMessage(f"A message's headers must be a dict or None, got {shown(given)}.")
    headers: dict[str, Any] = _plain(given or {}, "headers")
    for value in _leaves(headers, 0):
        if isinstance(value, int) and not -(2**63) <= value < 2**63:
            raise InvalidMessage(
                f"AMQP's headers hold numbers of 64 bits, got {shown(value)}. Pass a string."
            )
    for name in headers.keys() & {"CC", "BCC"}:
        if not isinstance(headers[name], list):
            raise InvalidMessage(
                f"RabbitMQ reads the header {name} as a list of routing keys, got {shown(headers[name])}. "
                "Pass a list, or choose another name."
            )
    if (size := len(encode_json(headers).encode())) > HEADERS_SIZE:
        raise InvalidMessage(
            f"A message's headers may be {HEADERS_SIZE:,} bytes of JSON, got {size:,}. Move data to the body."
        )
    return headers or None


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    if depth > DEEPEST:
        raise InvalidMessage(f"A message's headers are nested deeper than {DEEPEST} levels. Use the body.")
    if isinstance(value, dict):
        for name in value:
            _short(name, "header name")
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from _leaves(each, depth + 1)
    else:
        yield value
