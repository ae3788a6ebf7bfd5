"""Detects that a loop's item has moved to another numbered step, using short hashes in the steps' marks.

Only values that are the same in every attempt are hashed: model instances by their primary keys, strings,
integers and the like. Of the variables that a lambda captures, only model instances are hashed, because the
others may legitimately change. A suffix that counts from 0 can't be a primary key. For such steps (``deep``),
the attributes of objects and a lambda's captured lists are searched too.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from types import ModuleType
from typing import Any
from uuid import UUID

from django.db.models import Model

from django_backwave.core.steps import StepRecord, base_name_of

_MAX_HASHES = 12  # hashes per step
_MAX_HASH_PARTS = 2000  # values per hash
_MAX_DEPTH = 3  # levels of nested values

#: The first letter of a hash says whether it was made of model instances or of other values.
_ROW_PREFIX = "r"
_VALUE_PREFIX = "v"


def fingerprint(
    job_id: UUID, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, deep: bool
) -> list[str]:
    """Return a hash for each argument that can be compared."""
    given = [*args, *kwargs.values()]
    while isinstance(function, partial):
        function, given = function.func, [*given, *function.args, *function.keywords.values()]
    held = (each for each in _captured_values(function) if deep or issubclass(type(each), Model))
    hashes = {_hash_value(job_id, each, deep) for each in given}
    hashes |= {found for each in held if (found := _hash_value(job_id, each, deep)).startswith(_ROW_PREFIX)}
    return sorted(filter(None, hashes))[:_MAX_HASHES]


def has_counter_suffix(name: str, known: Collection[str], *, first: int) -> bool:
    """Whether a step's suffix is a number in a series of steps that began with the suffix ``first``."""
    word, _, suffix = name.partition(":")
    return suffix.isdecimal() and (suffix == str(first) or f"{word}:{first}" in known)


def _captured_values(function: Callable[..., Any]) -> Iterator[Any]:
    yield getattr(function, "__self__", None)
    yield from getattr(function, "__defaults__", None) or ()
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _hash_value(job_id: UUID, value: Any, deep: bool) -> str:
    if not (parts := sorted(islice(_stable_parts(value, 0, deep), _MAX_HASH_PARTS))):
        return ""
    rows = [each for each in parts if each.startswith(_ROW_PREFIX)]
    text = "\0".join(rows or parts).encode("utf-8", "surrogatepass")
    return (_ROW_PREFIX if rows else _VALUE_PREFIX) + blake2b(
        text, digest_size=4, key=job_id.bytes
    ).hexdigest()


def _stable_parts(value: Any, depth: int, deep: bool) -> Iterator[str]:
    kind = type(value)  # isinstance would evaluate a lazy object
    if issubclass(kind, Model):
        if value.pk is not None and not value._state.adding:
            yield f"{_ROW_PREFIX}{value._meta.concrete_model._meta.label}:{value.pk}"
    elif issubclass(kind, Enum):
        yield from _stable_parts(value.value, depth + 1, deep)
    elif issubclass(kind, str | int | UUID | Decimal | date) and not issubclass(kind, bool | datetime):
        with suppress(ValueError):  # an integer with too many digits
            yield f"{_VALUE_PREFIX}{value.normalize() if kind is Decimal and value.is_finite() else value}"
    elif depth < _MAX_DEPTH:
        for each in _nested_values(value, deep):
            yield from _stable_parts(each, depth + 1, deep)


def _nested_values(value: Any, deep: bool) -> Iterable[Any]:
    kind = type(value)
    if kind in (list, tuple, dict):
        return islice(value.values() if kind is dict else value, _MAX_HASH_PARTS)
    if kind in (set, frozenset):
        return list(value) if len(value) <= _MAX_HASH_PARTS else ()
    is_data = deep and not callable(value) and kind is not ModuleType
    return list(vars(value).values()) if is_data and kind.__dictoffset__ else ()


class MovedItemDetector:
    """Compares the arguments of one attempt's numbered steps with those that earlier attempts recorded.

    The number may also count rounds, whose arguments legitimately change between attempts. In that case an
    old step and a new step get the same arguments. So an item has only moved if a finished step now gets it,
    and the step that had it before no longer does.
    """

    def __init__(self, known: Mapping[str, StepRecord]) -> None:
        self._known = known
        self._current_items: dict[str, list[str]] = {}  # step name -> its item in this attempt
        self._taken_by: dict[str, str] = {}  # a step not yet reached -> the step that now has its item

    def check_step(self, step: StepRecord, call: Sequence[str]) -> str | None:
        """Record a step's arguments. If an item has moved, return the finished step that now has it."""
        item = self._current_items[step.name] = _item_hashes(call)
        if (taker := self._taken_by.pop(step.name, None)) and self._current_items[taker] != item:
            return taker
        if not (step.done and item and _recorded_item_hashes(step) not in ([], item)):
            return None
        # A suffix that starts at 1 may be a primary key, and two rows may legitimately swap a value.
        if not (item[0].startswith(_ROW_PREFIX) or has_counter_suffix(step.name, self._known, first=0)):
            return None
        loop = (each for each in self._known.values() if base_name_of(each.name) == base_name_of(step.name))
        match [each.name for each in loop if _recorded_item_hashes(each) == item]:
            case [former] if former not in self._current_items:
                self._taken_by[former] = step.name
            case [former] if self._current_items[former] != item:
                return step.name
        return None

    def find_step_hiding_item(self) -> str | None:
        """Return a finished step that now has the item of an unfinished step, which the loop would skip."""
        return next((taker for name, taker in self._taken_by.items() if not self._known[name].done), None)


def _item_hashes(call: Sequence[str]) -> list[str]:
    return [each for each in call if each.startswith(_ROW_PREFIX)] or list(call)


def _recorded_item_hashes(step: StepRecord) -> list[str]:
    return _item_hashes(step.detail.get("call", ()))
