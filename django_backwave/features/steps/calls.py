"""Notices that a finished step is met with other arguments, by short hashes of them in its mark.

Only what is the same in each attempt counts: a row by its primary key, and text, integers and the like. Of a
lambda only the rows count, because its other variables may change for good reasons.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from typing import Any
from uuid import UUID

from django.db.models import Model

from django_backwave.core.steps import StepRecord, word_of

#: The most hashes of one step, and the depth to which lists and dicts are looked into.
_MOST, _DEEPEST = 12, 4

#: The first letter of a hash.
_ROW, _VALUE = "r", "v"


def fingerprint(job_id: UUID, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
    """Return a hash for each argument that can be compared."""
    given = [*args, *kwargs.values()]
    while isinstance(function, partial):
        function, given = function.func, [*given, *function.args, *function.keywords.values()]
    hashes = {_hashed(job_id, each) for each in given}
    hashes |= {_hashed(job_id, each) for each in _held_by(function) if issubclass(type(each), Model)}
    return sorted(filter(None, hashes))[:_MOST]


def _held_by(function: Callable[..., Any]) -> Iterator[Any]:
    yield getattr(function, "__self__", None)
    yield from getattr(function, "__defaults__", None) or ()
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _hashed(job_id: UUID, value: Any) -> str:
    if not (parts := sorted(_parts(value, 0))):
        return ""
    rows = [each for each in parts if each.startswith(_ROW)]
    text = "\0".join(rows or parts).encode("utf-8", "surrogatepass")
    return (_ROW if rows else _VALUE) + blake2b(text, digest_size=4, key=job_id.bytes).hexdigest()


def _parts(value: Any, depth: int) -> Iterator[str]:
    kind = type(value)  # and not isinstance, which would evaluate a lazy object
    if issubclass(kind, Model):
        if value.pk is not None and not value._state.adding:
            yield f"{_ROW}{value._meta.concrete_model._meta.label}:{value.pk}"
    elif issubclass(kind, Enum):
        yield from _parts(value.value, depth + 1)
    elif issubclass(kind, str | int | UUID | Decimal | date) and not issubclass(kind, bool | datetime):
        with suppress(ValueError):  # an integer with too many digits
            yield f"{_VALUE}{value.normalize() if kind is Decimal and value.is_finite() else value}"
    elif kind in (list, tuple, set, frozenset, dict) and depth < _DEEPEST:
        for each in value.values() if kind is dict else value:
            yield from _parts(each, depth + 1)


def differ(recorded: Sequence[str], now: Sequence[str]) -> bool:
    """Whether an argument was replaced. A deploy that only adds or drops one changes nothing."""
    gone, new = (
        {each[0] for each in set(one) - set(other)} for one, other in ((recorded, now), (now, recorded))
    )
    return bool(gone & new)


def is_shifted(step: StepRecord, now: Sequence[str], known: Mapping[str, StepRecord]) -> bool:
    """Whether a step of a loop, whose arguments differ, certainly stands for another item than before."""
    word, rows = word_of(step.name), {each for each in now if each.startswith(_ROW)}
    if word == step.name:
        return False
    recorded = {each for each in step.detail.get("call", ()) if each.startswith(_ROW)}
    if rows and recorded and rows.isdisjoint(recorded):
        return True
    return any(each.detail.get("call") == now and word_of(each.name) == word for each in known.values())
