"""Removes an attempt's secrets from a log record, before any log handler or error tracker reads it.

That covers the records of other code too, such as Django's about a failed receiver or ``on_commit`` callback.
"""

import logging
import sys
from contextlib import suppress
from itertools import chain
from operator import is_
from typing import Any

from django_backwave.base.masking import mask_secrets
from django_backwave.features.logs.text import structlog_event
from django_backwave.worker.running.errors import without_secrets

#: What every record has. Any other attribute comes from ``extra``, a filter or a record factory.
_STANDARD_ATTRIBUTES = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None)))

#: Bounds the search of containers, which may contain themselves.
_MAX_DEPTH = 8

_COLLECTIONS: tuple[Any, ...] = (list, tuple, set, frozenset)


def mask_record(record: logging.LogRecord) -> None:
    """Mask a record's message and its ``extra``, and replace its exceptions by stand-ins."""
    record.exc_info = _mask_exc_info(record.exc_info)
    if record.exc_text:  # a logger's filter may have formatted the record
        record.exc_text = mask_secrets(record.exc_text)
    attributes = vars(record)
    for name in attributes.keys() - _STANDARD_ATTRIBUTES:
        attributes[name] = mask_value(attributes[name])
    if (event := structlog_event(record)) is not None and event.get("exc_info"):
        # With True, structlog's formatter would look up the real exception by itself.
        exc_info = sys.exc_info() if event["exc_info"] is True else event["exc_info"]
        record.msg = event | {"exc_info": _mask_exc_info(exc_info)}
    if isinstance(record.msg, dict):  # structlog's and JSON formatters need it as a dict
        record.msg = mask_value(record.msg)
    else:
        with suppress(Exception):  # the log handlers report arguments that don't fit the template
            message = record.getMessage()
            if (masked := mask_secrets(message)) != message:
                record.msg, record.args = masked, ()


def _mask_exc_info(exc_info: Any) -> Any:
    match exc_info:
        case (_, BaseException() as error, _):
            stand_in = without_secrets(error)
            return type(stand_in), stand_in, stand_in.__traceback__
    return exc_info


def _mask_bytes(data: bytes | bytearray) -> bytes | bytearray:
    text = str(data, errors="surrogateescape")
    masked = mask_secrets(text)
    return data if masked == text else masked.encode(errors="surrogateescape")


def mask_value(value: Any, depth: int = 0) -> Any:
    """Return a value with masked text, bytes and exceptions.

    Containers belong to the caller, so one with a secret is copied into its built-in class. Any other stays
    the same object, because records may share one, as those about a dead letter's mail do.
    """
    kind = type(value)  # isinstance() would load a lazy object
    if issubclass(kind, str):
        return mask_secrets(value)
    if issubclass(kind, bytes | bytearray):
        return _mask_bytes(value)
    if issubclass(kind, BaseException):
        return without_secrets(value)
    if depth >= _MAX_DEPTH:
        return value
    # Read through the built-in class, because a subclass may hide values or load them.
    if issubclass(kind, dict):
        pairs = list(dict.items(value))
        masked = [(mask_value(key, depth + 1), mask_value(each, depth + 1)) for key, each in pairs]
        return value if all(map(is_, chain(*masked), chain(*pairs), strict=True)) else dict(masked)
    for built_in in _COLLECTIONS:
        if issubclass(kind, built_in):
            items = list(built_in.__iter__(value))
            masked = [mask_value(each, depth + 1) for each in items]
            return value if all(map(is_, masked, items, strict=True)) else built_in(masked)
    return value
