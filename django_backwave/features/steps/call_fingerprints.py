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

from django_backwave.core.steps import StepRecord, word_of

_MOST = 12  # hashes per step
_MOST_PARTS = 2000  # values per hash
_DEEPEST = 3  # levels of nested values

#: The first letter of a hash says whether it was made of model instances or of other values.
_ROW = "r"
_VALUE = "v"


def fingerprint(
    job_id: UUID, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, deep: bool
) -> list[str]:
    """Return a hash for each argument that can be compared."""
    given = [*args, *kwargs.values()]
    while isinstance(function, partial):
        function, given = function.func, [*given, *function.args, *function.keywords.values()]
    held = (each for each in _held_by(function) if deep or issubclass(type(each), Model))
    hashes = {_hashed(job_id, each, deep) for each in given}
    hashes |= {found for each in held if (found := _hashed(job_id, each, deep)).startswith(_ROW)}
    return sorted(filter(None, hashes))[:_MOST]


def is_counted(name: str, known: Collection[str], *, first: int) -> bool:
    """Whether a step's suffix is a number in a series of steps that began with the suffix ``first``."""
    word, _, suffix = name.partition(":")
    return suffix.isdecimal() and (suffix == str(first) or f"{word}:{first}" in known)


def _held_by(function: Callable[..., Any]) -> Iterator[Any]:
    yield getattr(function, "__self__", None)
    yield from getattr(function, "__defaults__", None) or ()
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _hashed(job_id: UUID, value: Any, deep: bool) -> str:
    if not (parts := sorted(islice(_parts(value, 0, deep), _MOST_PARTS))):
        return ""
    rows = [each for each in parts if each.startswith(_ROW)]
    text = "\0".join(rows or parts).encode("utf-8", "surrogatepass")
    return (_ROW if rows else _VALUE) + blake2b(text, digest_size=4, key=job_id.bytes).hexdigest()


def _parts(value: Any, depth: int, deep: bool) -> Iterator[str]:
    kind = type(value)  # isinstance would evaluate a lazy object
    if issubclass(kind, Model):
        if value.pk is not None and not value._state.adding:
            yield f"{_ROW}{value._meta.concrete_model._meta.label}:{value.pk}"
    elif issubclass(kind, Enum):
        yield from _parts(value.value, depth + 1, deep)
    elif issubclass(kind, str | int | UUID | Decimal | date) and not issubclass(kind, bool | datetime):
        with suppress(ValueError):  # an integer with too many digits
            yield f"{_VALUE}{value.normalize() if kind is Decimal and value.is_finite() else value}"
    elif depth < _DEEPEST:
        for each in _inside(value, deep):
            yield from _parts(each, depth + 1, deep)


def _inside(value: Any, deep: bool) -> Iterable[Any]:
    kind = type(value)
    if kind in (list, tuple, dict):
        return islice(value.values() if kind is dict else value, _MOST_PARTS)
    if kind in (set, frozenset):
        return list(value) if len(value) <= _MOST_PARTS else ()
    is_data = deep and not callable(value) and kind is not ModuleType
    return list(vars(value).values()) if is_data and kind.__dictoffset__ else ()


class Moves:
    """Compares the arguments of one attempt's numbered steps with those that earlier attempts recorded.

    The number may also count rounds, whose arguments legitimately change between attempts. In that case an
    old step and a new step get the same arguments. So an item has only moved if a finished step now gets it,
    and the step that had it before no longer does.
    """

    def __init__(self, known: Mapping[str, StepRecord]) -> None:
        self._known = known
        self._met: dict[str, list[str]] = {}  # step name -> its item in this attempt
        self._taken: dict[str, str] = {}  # a step not yet reached -> the step that now has its item

    def meet(self, step: StepRecord, call: Sequence[str]) -> str | None:
        """Record a step's arguments. If an item has moved, return the finished step that now has it."""
        item = self._met[step.name] = _item(call)
        if (taker := self._taken.pop(step.name, None)) and self._met[taker] != item:
            return taker
        if not (step.done and item and _had(step) not in ([], item)):
            return None
        # A suffix that starts at 1 may be a primary key, and two rows may legitimately swap a value.
        if not (item[0].startswith(_ROW) or is_counted(step.name, self._known, first=0)):
            return None
        loop = (each for each in self._known.values() if word_of(each.name) == word_of(step.name))
        match [each.name for each in loop if _had(each) == item]:
            case [former] if former not in self._met:
                self._taken[former] = step.name
            case [former] if self._met[former] != item:
                return step.name
        return None

    def skipping(self) -> str | None:
        """Return a finished step that now has the item of an unfinished step, which the loop would skip."""
        return next((taker for name, taker in self._taken.items() if not self._known[name].done), None)


def _item(call: Sequence[str]) -> list[str]:
    return [each for each in call if each.startswith(_ROW)] or list(call)


def _had(step: StepRecord) -> list[str]:
    return _item(step.detail.get("call", ()))
