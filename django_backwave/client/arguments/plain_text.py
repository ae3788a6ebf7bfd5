"""Finds text in the arguments of a handler whose annotations could not be searched for ``Secret``."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Any

from django_backwave.client.arguments import attributes, objects
from django_backwave.client.arguments.type_tags import COLLECTIONS, OBJECT, Tagged

FAILED_SEARCH_REMEDY = (
    "let a decorator that is a class call functools.update_wrapper(), or simplify the annotation"
)


def has_plain_text(value: Any) -> bool:
    """Whether a value is a string or bytes, or has one at a place where a ``Secret`` could be."""
    pending, seen = [value], dict[int, Any]()  # storing the values keeps their ids from being reused
    while pending:
        each = pending.pop()
        if isinstance(each, str | bytes | bytearray | memoryview):
            return True
        if id(each) not in seen:
            seen[id(each)] = each
            pending += _nested_values(each)
    return False


def _nested_values(value: Any) -> Iterable[Any]:
    if type(value) is Tagged:
        match list(value.items()):
            case [(tag, list(items))] if tag in COLLECTIONS.values():
                return items
            case [(tag, [_, *state])] if tag == OBJECT:
                return [each for each in state if isinstance(each, dict)]
        return ()  # a date, a row or an encrypted secret, for example
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, Sequence | set | frozenset):
        return () if isinstance(value, range) else value
    if objects.is_enum_or_data_class(type(value)) and not isinstance(value, Enum):
        return attributes.raw_attributes(value).values()
    return ()
