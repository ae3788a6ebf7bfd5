"""Reads and writes an object's raw attributes, bypassing properties, descriptors and ``__setattr__``."""

import functools
import inspect
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any

from django.utils import functional


def raw_attributes(value: Any) -> dict[str, Any]:
    """Return the values in an object's slots and ``__dict__``."""
    held = {}
    for name, slot in _slot_descriptors(type(value)).items():
        with suppress(AttributeError):  # the slot is unset
            held[name] = slot.__get__(value)
    with suppress(AttributeError):  # the object has no __dict__
        held |= object.__getattribute__(value, "__dict__")
    return held


def set_raw_attribute(value: Any, name: str, content: Any) -> None:
    """Write an attribute directly to the object's slot or ``__dict__``."""
    kind = type(value)
    if has_descriptor(kind, name) and (slot := _slot_descriptors(kind).get(name)):
        slot.__set__(value, content)
    else:
        with suppress(AttributeError):  # no __dict__; the caller notices when it reads the attribute back
            object.__getattribute__(value, "__dict__")[name] = content


def has_descriptor(kind: type, name: str) -> bool:
    """Whether a class implements an attribute with a property, a slot or another data descriptor."""
    return inspect.isdatadescriptor(_class_attribute(kind, name))


def is_cached_or_dunder(kind: type, name: str) -> bool:
    """Whether an attribute need not be stored: it is a cached property, or has a dunder name."""
    is_cached = isinstance(
        _class_attribute(kind, name), functools.cached_property | functional.cached_property
    )
    return is_cached or (name.startswith("__") and name.endswith("__"))


def _class_attribute(kind: type, name: str) -> Any:
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


def _slot_descriptors(kind: type) -> dict[str, MemberDescriptorType]:
    members = (item for base in reversed(kind.__mro__[:-1]) for item in vars(base).items())
    return {name: each for name, each in members if isinstance(each, MemberDescriptorType)}
