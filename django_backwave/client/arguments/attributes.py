"""Reads and writes an object's raw attributes, bypassing properties, descriptors and ``__setattr__``."""

import functools
import inspect
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any

from django.utils import functional


def raw_attributes(value: Any) -> dict[str, Any]:
    """Return the values in an object's slots and ``__dict__``."""
    values = {}
    for name, slot in _slot_descriptors(type(value)).items():
        with suppress(AttributeError):  # the slot is unset
            values[name] = slot.__get__(value)
    with suppress(AttributeError):  # the object has no __dict__
        values |= object.__getattribute__(value, "__dict__")
    return values


def set_raw_attribute(value: Any, name: str, content: Any) -> None:
    """Write an attribute directly to the object's slot or ``__dict__``."""
    cls = type(value)
    if has_descriptor(cls, name) and (slot := _slot_descriptors(cls).get(name)):
        slot.__set__(value, content)
    else:
        # Without a __dict__, nothing is set. The caller detects that when it reads the attribute back.
        with suppress(AttributeError):
            object.__getattribute__(value, "__dict__")[name] = content


def has_descriptor(cls: type, name: str) -> bool:
    """Whether a class implements an attribute with a property, a slot or another data descriptor."""
    return inspect.isdatadescriptor(_class_attribute(cls, name))


def is_cached_or_dunder(cls: type, name: str) -> bool:
    """Whether an attribute need not be stored: it is a cached property, or has a dunder name."""
    is_cached = isinstance(
        _class_attribute(cls, name), functools.cached_property | functional.cached_property
    )
    return is_cached or (name.startswith("__") and name.endswith("__"))


def _class_attribute(cls: type, name: str) -> Any:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)


def _slot_descriptors(cls: type) -> dict[str, MemberDescriptorType]:
    members = (item for base in reversed(cls.__mro__[:-1]) for item in vars(base).items())
    return {name: each for name, each in members if isinstance(each, MemberDescriptorType)}
