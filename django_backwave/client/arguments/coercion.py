"""Gives a handler the member or the row that its annotation names, where the job has stored a plain value.

Choices are stored as their value. A primary key comes from a job that was enqueued before its handler began
to take the instance.
"""

from __future__ import annotations

import builtins
import contextlib
import datetime
import decimal
import inspect
import typing
import uuid
from collections import abc, defaultdict
from contextlib import suppress
from enum import Enum, ReprEnum
from functools import lru_cache
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db.models import Model

from django_backwave.client import registry
from django_backwave.client.arguments import objects, scalars
from django_backwave.client.arguments.model_references import Reference
from django_backwave.client.arguments.type_hints import Hint, hints_of, namespace_of, parts_of
from django_backwave.client.arguments.type_tags import Call, Tagged

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask

#: A recursive alias is followed this deep.
_DEEPEST = 8

#: The places in a ``Shape`` of a list's items, and of a dict's keys and values. Others are named.
_ITEM, _KEY, _VALUE = range(3)


class Shape:
    """The classes that an annotation allows for a value, and the shapes of what is inside that."""

    def __init__(self) -> None:
        self.kinds: set[type] = set()
        self.inside: defaultdict[int | str, Shape] = defaultdict(Shape)
        self.literals: list[Any] = []  # the values that a ``Literal`` lists
        self.takes_none = False

    @property
    def is_list(self) -> bool:
        """Whether what is inside are the items of a list."""
        return _ITEM in self.inside

    @property
    def is_dict(self) -> bool:
        """Whether what is inside are the values of a dict."""
        return bool(self.inside.keys() - {_ITEM})

    @property
    def item(self) -> Shape:
        """The shape of a list's items."""
        return self.inside.get(_ITEM, _ANY)

    def value_of(self, key: str) -> Shape:
        """Return the shape of a dict's value."""
        return self.inside.get(key, self.inside.get(_VALUE, _ANY))

    def add(self, hint: Hint, depth: int = 0) -> Shape:
        """Allow what an annotation names."""
        value = _evaluated(hint)
        origin, hint = typing.get_origin(value), hint._replace(value=value)
        self.takes_none |= value in (None, type(None))
        if depth > _DEEPEST or value in (None, type(None), ...):
            return self
        self.literals += typing.get_args(value) if origin is typing.Literal else ()
        if typing.is_typeddict(value):
            for name, each in hints_of(value).items():
                self.inside[name].add(each, depth + 1)
        elif getattr(origin, "__module__", "") in ("builtins", "collections.abc"):
            is_mapping = issubclass(typing.cast("type", origin), abc.Mapping)
            for at, each in enumerate(typing.get_args(value)):
                self.inside[_KEY + at if is_mapping else _ITEM].add(Hint(each, hint.owner), depth + 1)
        elif isinstance(value, type):
            self.kinds.add(value)
        else:
            parts = [each for each in parts_of(hint) if isinstance(each, Hint) and _is_part(each, origin)]
            for each in parts or [Hint(object)]:
                self.add(each, depth + 1)
        return self

    def all_kinds(self, *, with_keys: bool = True) -> set[type]:
        """Return its classes, with those inside it."""
        inside = (each for place, each in self.inside.items() if with_keys or place != _KEY)
        return self.kinds.union(*(each.all_kinds(with_keys=with_keys) for each in inside))

    def given(self, stored: Any, *, rows: bool = True) -> Any:
        """Return a stored value with the members, and the references to ``rows``, that it stands for."""
        kind = type(stored)
        if kind is list:
            return [self.item.given(each, rows=rows) for each in stored]
        if kind is dict:
            keys = self.inside.get(_KEY, _ANY)
            return {
                _member(keys.kinds, key): self.value_of(key).given(each, rows=rows)
                for key, each in stored.items()
            }
        if kind is bool or stored is None:
            return stored
        match list(self.kinds):
            case [model] if rows and is_concrete_model(model):
                return _reference(model, stored)
        return _member(self.kinds, stored)


_ANY = Shape()


def is_member_class(kind: type) -> bool:
    """Whether an enum's members can stand in for their values: they are equal, and print the same."""
    return issubclass(kind, ReprEnum) and kind.__str__ is not Enum.__str__


def is_concrete_model(kind: type) -> bool:
    """Whether a class is a model with rows of its own."""
    return issubclass(kind, Model) and kind is not Model and not kind._meta.abstract


def reads_rows(task: BackWaveTask) -> bool:
    """Whether a primary key can stand for a row. A decorator may hand arguments in, or read the row."""
    function = task.func
    while hasattr(function, "__wrapped__"):
        # One that is made of a context manager, as ``transaction.atomic`` is, passes everything on.
        if getattr(function, "__globals__", None) is not vars(contextlib):
            return False
        function = function.__wrapped__
    return True


def shapes_of(task: BackWaveTask) -> dict[str, Shape]:
    """Return the shapes of a handler's annotated parameters."""
    hints = hints_of(inspect.unwrap(task.func))
    return {name: Shape().add(hints[name]) for name in registry.signature(task).parameters if name in hints}


def as_annotated(task: BackWaveTask, call: Call) -> Call:
    """Return a stored call with members, and with references to rows. It makes no query."""
    if task.json_only or not (shapes := _converting(task.job_name, task.func)):
        return call
    by_position, rest, by_name, others = shapes
    rows, positions = reads_rows(task), chain(by_position, repeat(rest))
    args = [shape.given(value, rows=rows) for value, shape in zip(call.args, positions, strict=False)]
    kwargs = {name: by_name.get(name, others).given(value, rows=rows) for name, value in call.kwargs.items()}
    return Call(args, kwargs, typed=True)


def renamed(task: BackWaveTask, call: Call) -> Call:
    """Return a call that doesn't fit, with ``order`` for ``order_id`` if that parameter takes a model now."""
    shapes = shapes_of(task) if reads_rows(task) and not task.json_only else {}
    takes_row = (name for name, shape in shapes.items() if any(map(is_concrete_model, shape.kinds)))
    names = {f"{name}_{end}": name for name in takes_row if name not in call.kwargs for end in ("id", "pk")}
    new = {old: name for old, name in names.items() if old not in registry.parameters(task)}
    return call._replace(kwargs={new.get(name, name): value for name, value in call.kwargs.items()})


@lru_cache(maxsize=1024)  # by the function too, which a reload replaces
def _converting(name: str, _: object) -> tuple[list[Shape], Shape, dict[str, Shape], Shape] | None:
    """Return the shapes by position, of ``*args``, by name and of ``**kwargs``; None if none converts."""
    task = registry.resolve(name)
    shapes = {} if task is None else shapes_of(task)
    kinds = (kind for shape in shapes.values() for kind in shape.all_kinds())
    if task is None or not any(is_member_class(kind) or is_concrete_model(kind) for kind in kinds):
        return None
    by_position, rest, by_name, others = list[Shape](), _ANY, dict[str, Shape](), _ANY
    for each in registry.signature(task).parameters.values():
        shape = shapes.get(each.name, _ANY)
        if each.kind is each.VAR_POSITIONAL:
            rest = shape
        elif each.kind is each.VAR_KEYWORD:
            others = shape
        else:
            by_position += [shape] if each.kind is not each.KEYWORD_ONLY else []
            by_name |= {each.name: shape} if each.kind is not each.POSITIONAL_ONLY else {}
    return by_position, rest, by_name, others


def _member(kinds: set[type], stored: Any) -> Any:
    """Return the one member that has this value, unless anything is allowed."""
    found = []
    for kind in () if kinds & {object, Any} else filter(is_member_class, kinds):
        with suppress(TypeError, ValueError):
            found.append(kind(stored))
    # An enum's ``_missing_`` may answer with a member of another value.
    return found[0] if len(found) == 1 and found[0] == stored else stored


def _reference(model: Any, stored: Any) -> Any:
    with suppress(LookupError, ValueError):
        if type(stored) is not Tagged:
            return Reference.by_primary_key(model, stored)
        [(tag, content)] = stored.items()
        return Reference.by_primary_key(model, scalars.BY_TAG[tag].read(content))
    return stored


def _is_part(hint: Hint, origin: Any) -> bool:
    """Whether a part of an annotation names a class of values, and not just ``Union`` or ``Annotated``."""
    return (
        hint.value is not origin or objects.is_declarable(origin) or isinstance(origin, typing.TypeAliasType)
    )


def _evaluated(hint: Hint) -> Any:
    text = hint.value.__forward_arg__ if isinstance(hint.value, typing.ForwardRef) else hint.value
    if type(text) is not str:
        return text
    try:
        value = eval(text, {}, _Names(namespace_of(hint)))  # noqa: S307 - source code, never a row's text
    except Exception:
        return object
    return typing.ForwardRef(value) if type(value) is str else value


class _Names(dict[str, Any]):
    """A module's names, and a guess at those that it imports only for type checkers."""

    def __missing__(self, name: str) -> Any:
        models = [each for each in apps.get_models() if each.__name__ == name]
        theirs = [each for each in models if each._meta.app_label != "django_backwave"]
        if len(theirs) == 1:
            return theirs[0]
        usual = (builtins, abc, typing, datetime, decimal, uuid)
        return next((vars(each)[name] for each in usual if name in vars(each)), object)
