"""Reads and writes what an object holds, past its properties, descriptors and ``__setattr__``."""

import functools
import inspect
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any

from django.utils import functional


def held_by(value: Any) -> dict[str, Any]:
    """Return what is in an object's slots and ``__dict__``."""
    held = {}
    for name, slot in _slots(type(value)).items():
        with suppress(AttributeError):  # it is empty
            held[name] = slot.__get__(value)
    with suppress(AttributeError):  # it has only slots
        held |= object.__getattribute__(value, "__dict__")
    return held


def put(value: Any, name: str, content: Any) -> None:
    """Write an attribute to where ``held_by`` finds it."""
    kind = type(value)
    if has_descriptor(kind, name) and (slot := _slots(kind).get(name)):
        slot.__set__(value, content)
    else:
        with suppress(AttributeError):  # it has no place for it, which reading the attribute will show
            object.__getattribute__(value, "__dict__")[name] = content


def has_descriptor(kind: type, name: str) -> bool:
    """Whether a property, a slot or another data descriptor stands for an attribute."""
    return inspect.isdatadescriptor(_in_class(kind, name))


def is_incidental(kind: type, name: str) -> bool:
    """Whether an attribute need not be stored: it is a cached property, or Python's or pydantic's own."""
    is_cached = isinstance(_in_class(kind, name), functools.cached_property | functional.cached_property)
    return is_cached or (name.startswith("__") and name.endswith("__"))


def _in_class(kind: type, name: str) -> Any:
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


def _slots(kind: type) -> dict[str, MemberDescriptorType]:
    members = (item for base in reversed(kind.__mro__[:-1]) for item in vars(base).items())
    return {name: each for name, each in members if isinstance(each, MemberDescriptorType)}
