"""Detects that a loop with numbered steps ("send:0", "send:1") sees its items in a new order after a retry.

A finished step would then be replayed for the wrong item. So each step's mark stores short hashes of its
arguments, which later attempts compare.

Only values that are the same in every attempt are hashed: model instances by their primary keys, strings,
integers and the like. Of the variables that a lambda captures, only model instances are hashed, because the
others may legitimately change. Step numbers that start at 0 must be positions and not primary keys, so for
such steps (``deep``) the attributes of objects and a lambda's captured lists are searched too.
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

_MAX_HASHES = 12  # the most argument hashes stored for one step
_MAX_HASH_PARTS = 2000  # the most values that go into one hash
_MAX_DEPTH = 3  # the most levels of nested containers that are searched for values

#: The first letter of a hash says whether it was made of model instances or of other values.
_ROW_PREFIX = "r"
_VALUE_PREFIX = "v"


def hash_step_arguments(
    job_id: UUID, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, deep: bool
) -> list[str]:
    """Return short hashes of a step's arguments. Values that may differ between attempts are left out."""
    given = [*args, *kwargs.values()]
    while isinstance(function, partial):
        function, given = function.func, [*given, *function.args, *function.keywords.values()]
    captured = (each for each in _captured_values(function) if deep or issubclass(type(each), Model))
    hashes = {_hash_value(job_id, each, deep) for each in given}
    hashes |= {
        found for each in captured if (found := _hash_value(job_id, each, deep)).startswith(_ROW_PREFIX)
    }
    return sorted(filter(None, hashes))[:_MAX_HASHES]


def has_counter_suffix(name: str, known: Collection[str], *, first: int) -> bool:
    """Whether a step's name ends in a number, as in "send:3", in a series that started at ``first``."""
    base_name, _, suffix = name.partition(":")
    return suffix.isdecimal() and (suffix == str(first) or f"{base_name}:{first}" in known)


def _captured_values(function: Callable[..., Any]) -> Iterator[Any]:
    yield getattr(function, "__self__", None)
    yield from getattr(function, "__defaults__", None) or ()
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _hash_value(job_id: UUID, value: Any, deep: bool) -> str:
    if not (parts := sorted(islice(_stable_value_strings(value, 0, deep), _MAX_HASH_PARTS))):
        return ""
    rows = [each for each in parts if each.startswith(_ROW_PREFIX)]
    text = "\0".join(rows or parts).encode("utf-8", "surrogatepass")
    return (_ROW_PREFIX if rows else _VALUE_PREFIX) + blake2b(
        text, digest_size=4, key=job_id.bytes
    ).hexdigest()


def _stable_value_strings(value: Any, depth: int, deep: bool) -> Iterator[str]:
    kind = type(value)  # use type(), because isinstance() would force a lazy object to load
    if issubclass(kind, Model):
        if value.pk is not None and not value._state.adding:
            yield f"{_ROW_PREFIX}{value._meta.concrete_model._meta.label}:{value.pk}"
    elif issubclass(kind, Enum):
        yield from _stable_value_strings(value.value, depth + 1, deep)
    elif issubclass(kind, str | int | UUID | Decimal | date) and not issubclass(kind, bool | datetime):
        with suppress(ValueError):  # an integer with too many digits
            yield f"{_VALUE_PREFIX}{value.normalize() if kind is Decimal and value.is_finite() else value}"
    elif depth < _MAX_DEPTH:
        for each in _nested_values(value, deep):
            yield from _stable_value_strings(each, depth + 1, deep)


def _nested_values(value: Any, deep: bool) -> Iterable[Any]:
    kind = type(value)
    if kind in (list, tuple, dict):
        return islice(value.values() if kind is dict else value, _MAX_HASH_PARTS)
    if kind in (set, frozenset):
        return list(value) if len(value) <= _MAX_HASH_PARTS else ()
    is_data = deep and not callable(value) and kind is not ModuleType
    return list(vars(value).values()) if is_data and kind.__dictoffset__ else ()


class LoopReorderDetector:
    """Detects that an item of a loop is passed to a different numbered step than in an earlier attempt.

    Changed arguments alone don't prove that: the numbers may count rounds, as in polling, whose arguments
    legitimately change. So an item only counts as moved if a finished step now gets it, and the step that
    had it before no longer does.
    """

    def __init__(self, known: Mapping[str, StepRecord]) -> None:
        self._known = known
        self._current_items: dict[str, list[str]] = {}  # step name -> its arguments' hashes in this attempt
        # The name of a step not yet reached -> the finished step that now got its former arguments.
        self._taken_by: dict[str, str] = {}

    def check_step(self, step: StepRecord, hashes: Sequence[str]) -> str | None:
        """Note a step's argument hashes. If a finished step now has another step's item, return its name."""
        item = self._current_items[step.name] = _prefer_model_hashes(hashes)
        if (taker := self._taken_by.pop(step.name, None)) and self._current_items[taker] != item:
            return taker
        if not (step.done and item and _recorded_argument_hashes(step) not in ([], item)):
            return None
        # Step numbers that start at 1 may be primary keys, and two rows may legitimately swap a value. So for
        # such steps, only model instances count as evidence that an item has moved.
        if not (item[0].startswith(_ROW_PREFIX) or has_counter_suffix(step.name, self._known, first=0)):
            return None
        loop = (each for each in self._known.values() if base_name_of(each.name) == base_name_of(step.name))
        match [each.name for each in loop if _recorded_argument_hashes(each) == item]:
            case [former] if former not in self._current_items:
                self._taken_by[former] = step.name
            case [former] if self._current_items[former] != item:
                return step.name
        return None

    def find_step_skipping_item(self) -> str | None:
        """Return the name of a finished step that now gets the item of an unfinished step, if there is one.

        The finished step would only be replayed, so that item would never be processed.
        """
        return next((taker for name, taker in self._taken_by.items() if not self._known[name].done), None)


def _prefer_model_hashes(hashes: Sequence[str]) -> list[str]:
    return [each for each in hashes if each.startswith(_ROW_PREFIX)] or list(hashes)


def _recorded_argument_hashes(step: StepRecord) -> list[str]:
    return _prefer_model_hashes(step.detail.get("call", ()))
