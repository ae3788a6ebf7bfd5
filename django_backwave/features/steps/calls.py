"""Notices that a finished step is met with other arguments, by short hashes of them in its mark.

Only what is the same in each attempt counts: a row by its primary key, and text, integers and the like. Of a
lambda only the rows count, because its other variables may change for good reasons. A step whose suffix is a
counter is the likeliest to slip, so there the attributes of objects count too, and a lambda's lists.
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

#: The most hashes of one step, the most values in one hash, and the depth to which a value is looked into.
_MOST, _MOST_PARTS, _DEEPEST = 12, 2000, 3

#: The first letter of a hash.
_ROW, _VALUE = "r", "v"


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
    """Whether a step's suffix is a number in a row that has begun with ``first``."""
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
    kind = type(value)  # and not isinstance, which would evaluate a lazy object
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


def differ(recorded: Sequence[str], now: Sequence[str]) -> bool:
    """Whether an argument was replaced. A deploy that only adds or drops one changes nothing."""
    gone, new = (
        {each[0] for each in set(one) - set(other)} for one, other in ((recorded, now), (now, recorded))
    )
    return bool(gone & new)


def is_shifted(step: StepRecord, now: Sequence[str], known: Mapping[str, StepRecord]) -> bool:
    """Whether a step of a loop, whose arguments differ, certainly stands for another item than before."""
    rows, recorded = ({each for each in some if each.startswith(_ROW)} for some in (now, step.detail["call"]))
    from_zero = is_counted(step.name, known, first=0)  # which no primary key does
    if rows and recorded and rows.isdisjoint(recorded):
        return from_zero or is_counted(step.name, known, first=1)
    others = (each for each in known.values() if word_of(each.name) == word_of(step.name))
    return from_zero and any(each.detail.get("call") == now for each in others)
