"""Separates the arguments of a cached SQL statement into their shape and their values.

The shape is the arguments' types and structure, and serves as the cache key. The values are bound to the
statement's placeholders on each call.
"""

from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import cache
from itertools import count
from types import NoneType
from typing import Any
from uuid import UUID

from django.db import models

from django_backwave.models.fields import InstantField
from django_backwave.store.database import clock

#: Marks the position of a list's parameters in the SQL, because their number differs from call to call.
_LIST_MARKER = "\0"

#: The types that every driver accepts without conversion.
_PASSTHROUGH_TYPES = frozenset({str, int, float, bool})


class _Microseconds(models.BigIntegerField):
    """Sends a timedelta as microseconds. A PostgreSQL interval of days would shift with daylight saving."""

    def get_prep_value(self, value: Any) -> Any:
        return value // timedelta(microseconds=1)


#: The model field that converts each Python type for the driver. ``bool`` precedes its base class ``int``.
_FIELDS: dict[type, Any] = {
    bool: models.BooleanField(),
    int: models.BigIntegerField(),
    float: models.FloatField(),
    str: models.TextField(),
    UUID: models.UUIDField(),
    datetime: InstantField(),
    timedelta: _Microseconds(),
}


class _Placeholder(models.Expression):
    """A placeholder for the value at index ``number``. With ``many``, that value is a list."""

    def __init__(self, number: int, kind: type, many: bool = False) -> None:
        super().__init__(_FIELDS[_scalar_type(kind) or kind])
        self.number, self.many, self.plain = number, many, kind in _PASSTHROUGH_TYPES and not many

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return f"({_LIST_MARKER})" if self.many else "%s", (self,)


@cache
def _scalar_type(value_type: type) -> type | None:
    """Return the supported base type as which a value is sent, or None if ``given`` is no scalar type."""
    return next((kind for kind in (*_FIELDS, NoneType) if issubclass(value_type, kind)), None)


def separate_types_and_values(argument: Any, values: list[Any]) -> Hashable:
    """Append an argument's values to ``values``, and return its types and structure as a cache key."""
    kind: type = type(argument)
    if _scalar_type(kind):
        values.append(argument)
        return kind
    if isinstance(argument, dict):
        shapes: tuple[Any, ...] = tuple(map(type, argument.values()))
        if all(map(_scalar_type, shapes)):  # fast path for a flat row, which saves thirty calls per enqueue
            values += argument.values()
        else:
            shapes = tuple([separate_types_and_values(each, values) for each in argument.values()])
        return "dict", tuple(argument), shapes
    if isinstance(argument, models.Expression):
        return (
            separate_types_and_values(argument.value, values)
            if isinstance(argument, models.Value)
            else argument
        )
    if not isinstance(argument, Collection) or isinstance(argument, bytes):
        raise TypeError(f"a compiled statement takes no value of the type {type(argument).__name__}")
    first = next(iter(argument), None)
    if not argument or isinstance(first, dict):
        return "list", tuple([separate_types_and_values(each, values) for each in argument])
    values.append(argument)
    return "many", separate_types_and_values(first, [])


def build_placeholder_arguments(shapes: Iterable[Hashable]) -> list[Any]:
    """Return stand-in arguments with the given types and structure, and a placeholder for each value."""
    numbers = count()
    return [_build_placeholder_argument(each, numbers) for each in shapes]


def bind_values(
    sql: str, params: Sequence[Any], values: Sequence[Any], connection: Any
) -> tuple[str, list[Any]]:
    """Return SQL and its parameters, with a converted value in the place of each placeholder."""
    given = []
    for each in params:
        if type(each) is not _Placeholder:
            given.append(each)
        elif each.plain:
            given.append(values[each.number])
        elif each.many:
            convert = each.output_field.get_db_prep_value
            given += [convert(value, connection) for value in values[each.number]]
            sql = sql.replace(_LIST_MARKER, ", ".join(["%s"] * len(values[each.number])), 1)
        else:
            given.append(each.output_field.get_db_prep_value(values[each.number], connection))
    return sql, given


def _scalar_placeholder(number: int, kind: type) -> models.Expression | None:
    if kind is NoneType:
        return None
    if kind is clock.ZeroOffset:
        return clock.STATEMENT_TIME
    return (
        clock.AfterStatementStart(_Placeholder(number, kind))
        if kind is timedelta
        else _Placeholder(number, kind)
    )


def _build_placeholder_argument(shape: Any, numbers: Iterator[int]) -> Any:
    """Return one stand-in argument with the given type and structure, and a placeholder for each value."""
    match shape:
        case type():
            return _scalar_placeholder(next(numbers), shape)
        case ("many", kind):
            return _Placeholder(next(numbers), kind, many=True)
        case ("dict", names, shapes):
            return {
                name: _build_placeholder_argument(each, numbers)
                for name, each in zip(names, shapes, strict=True)
            }
        case ("list", shapes):
            return [_build_placeholder_argument(each, numbers) for each in shapes]
    return shape
