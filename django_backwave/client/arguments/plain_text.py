"""Finds text in the arguments of a handler whose annotations don't tell where a ``Secret`` is."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Any

from django_backwave.client.arguments import attributes, objects
from django_backwave.client.arguments.type_tags import COLLECTIONS, OBJECT, Tagged

FAILED_SEARCH_REMEDY = (
    "let a decorator that is a class call functools.update_wrapper(), or simplify the annotation"
)


def has_plain_text(value: Any, *, trusts_classes: bool = False) -> bool:
    """Whether a value is a string or bytes, or has one at a place where a ``Secret`` could be.

    ``trusts_classes``: skip enum members, and the objects whose own class says which fields are secrets.
    """
    pending, seen = [value], dict[int, Any]()  # storing the values keeps their ids from being reused
    while pending:
        each = pending.pop()
        if trusts_classes and _is_described_by_class(each):
            continue
        if isinstance(each, str | bytes | bytearray | memoryview):
            return True
        if id(each) not in seen:
            seen[id(each)] = each
            pending += _nested_values(each)
    return False


def _is_described_by_class(value: Any) -> bool:
    if type(value) is Tagged:
        return OBJECT in value  # it comes from a stored call, or from an operator who has typed the tag
    cls = type(value)
    # An alias may give a generic class's type variable the value Secret.
    return objects.is_enum_or_data_class(cls) and not getattr(cls, "__parameters__", ())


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
