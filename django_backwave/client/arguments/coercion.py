"""Converts stored plain values to the enum members or model instances that a handler's annotations name.

This is needed in two cases. A member of a Django ``Choices`` enum is stored as its plain value. And a job has
a bare primary key if it was enqueued before its handler was changed to take the model instance.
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
from django_backwave.client.arguments.type_hints import Hint, hints_of, namespace_of, split_hint
from django_backwave.client.arguments.type_tags import Call, Tagged

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask

#: The maximum depth to which a recursive type alias is followed.
_MAX_ALIAS_DEPTH = 8

#: The keys in ``AnnotationShape.nested`` under which the shapes of a list's items, a dict's keys and a dict's
#: values are stored. The shape of a TypedDict's field is stored under the field's name.
_ITEM, _KEY, _VALUE = range(3)


class Shape:
    """A parsed type annotation: the classes that it allows, and the annotations nested in it.

    For ``list[Order] | None``, it records that None is allowed, and that the list's items are ``Order``.
    """

    def __init__(self) -> None:
        self.kinds: set[type] = set()
        self.inside: defaultdict[int | str, Shape] = defaultdict(Shape)
        self.literals: list[Any] = []  # the values that a ``Literal`` lists
        self.takes_none = False

    @property
    def is_list(self) -> bool:
        """Whether the annotation describes the items of a list."""
        return _ITEM in self.inside

    @property
    def is_dict(self) -> bool:
        """Whether the annotation describes the contents of a dict."""
        return bool(self.inside.keys() - {_ITEM})

    @property
    def item(self) -> Shape:
        """The parsed annotation of a list's items, such as ``Order`` in ``list[Order]``."""
        return self.inside.get(_ITEM, _ANY)

    def value_of(self, key: str) -> Shape:
        """Return the parsed annotation of the value that a dict has under this key."""
        return self.inside.get(key, self.inside.get(_VALUE, _ANY))

    def add(self, hint: Hint, depth: int = 0) -> Shape:
        """Add the types that an annotation allows to this object, and return ``self``."""
        value = _evaluate_hint(hint)
        origin, hint = typing.get_origin(value), hint._replace(value=value)
        self.takes_none |= value in (None, type(None))
        if depth > _MAX_ALIAS_DEPTH or value in (None, type(None), ...):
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
            parts = [
                each
                for each in split_hint(hint)
                if isinstance(each, Hint) and _names_value_class(each, origin)
            ]
            for each in parts or [Hint(object)]:
                self.add(each, depth + 1)
        return self

    def all_kinds(self, *, with_keys: bool = True) -> set[type]:
        """Return all classes in the annotation, including nested ones, such as those of a list's items."""
        inside = (each for place, each in self.inside.items() if with_keys or place != _KEY)
        return self.kinds.union(*(each.all_kinds(with_keys=with_keys) for each in inside))

    def coerce(self, stored: Any, *, rows: bool = True) -> Any:
        """Convert the plain values in a stored argument to the enum members that the annotation names.

        With ``rows``, also convert primary keys to references to the annotated model.
        """
        cls = type(stored)
        if cls is list:
            return [self.item.coerce(each, rows=rows) for each in stored]
        if cls is dict:
            keys = self.inside.get(_KEY, _ANY)
            return {
                _to_enum_member(keys.kinds, key): self.value_of(key).coerce(each, rows=rows)
                for key, each in stored.items()
            }
        if cls is bool or stored is None:
            return stored
        match list(self.kinds):
            case [model] if rows and is_concrete_model(model):
                return _to_reference(model, stored)
        return _to_enum_member(self.kinds, stored)


_ANY = Shape()


def is_value_like_enum(cls: type) -> bool:
    """Whether an enum's members equal their values and print the same, as with ``StrEnum`` or ``Choices``."""
    return issubclass(cls, ReprEnum) and cls.__str__ is not Enum.__str__


def is_concrete_model(cls: type) -> bool:
    """Whether a class is a Django model that is not abstract."""
    return issubclass(cls, Model) and cls is not Model and not cls._meta.abstract


def may_load_instances(task: BackWaveTask) -> bool:
    """Whether stored primary keys may be converted to the model instances that the annotations name.

    This is False for a decorated handler, because the decorator may expect the key and load the row itself.
    """
    function = task.func
    while hasattr(function, "__wrapped__"):
        # Decorators made from context managers, such as ``transaction.atomic``, forward arguments unchanged.
        if getattr(function, "__globals__", None) is not vars(contextlib):
            return False
        function = function.__wrapped__
    return True


def parameter_shapes(task: BackWaveTask) -> dict[str, Shape]:
    """Return the parsed annotation of each annotated parameter of a handler, by parameter name."""
    hints = hints_of(inspect.unwrap(task.func))
    return {name: Shape().add(hints[name]) for name in registry.signature(task).parameters if name in hints}


def coerce_call(task: BackWaveTask, call: Call) -> Call:
    """Convert a stored call's values to the annotated enum members and model references, without a query."""
    if task.json_only or not (shapes := _shapes_for_coercion(task.job_name, task.func)):
        return call
    by_position, rest, by_name, others = shapes
    rows, positions = may_load_instances(task), chain(by_position, repeat(rest))
    args = [shape.coerce(value, rows=rows) for value, shape in zip(call.args, positions, strict=False)]
    kwargs = {name: by_name.get(name, others).coerce(value, rows=rows) for name, value in call.kwargs.items()}
    return Call(args, kwargs, typed=True)


def rename_id_arguments(task: BackWaveTask, call: Call) -> Call:
    """Rename a keyword such as ``order_id`` to ``order``, if the handler now takes that model instance."""
    shapes = parameter_shapes(task) if may_load_instances(task) and not task.json_only else {}
    takes_row = (name for name, shape in shapes.items() if any(map(is_concrete_model, shape.kinds)))
    names = {f"{name}_{end}": name for name in takes_row if name not in call.kwargs for end in ("id", "pk")}
    new = {old: name for old, name in names.items() if old not in registry.parameter_names(task)}
    return call._replace(kwargs={new.get(name, name): value for name, value in call.kwargs.items()})


@lru_cache(maxsize=1024)  # the unused argument is the handler, so that a reloaded handler gets a new entry
def _shapes_for_coercion(name: str, _: object) -> tuple[list[Shape], Shape, dict[str, Shape], Shape] | None:
    """Return a handler's parsed annotations, or None if they name no enum or model to convert to.

    The tuple has four parts: the annotations of the positional parameters, that of ``*args``, those of the
    keyword parameters by name, and that of ``**kwargs``.
    """
    task = registry.resolve(name)
    shapes = {} if task is None else parameter_shapes(task)
    classes = (cls for shape in shapes.values() for cls in shape.all_kinds())
    if task is None or not any(is_value_like_enum(cls) or is_concrete_model(cls) for cls in classes):
        return None
    by_position, rest, by_name, others = list[Shape](), _ANY, dict[str, Shape](), _ANY
    for each in registry.signature(task).parameters.values():
        shape = shapes.get(each.name, _ANY)
        if each.kind is each.VAR_POSITIONAL:
            rest = shape
        elif each.kind is each.VAR_KEYWORD:
            others = shape
        else:
            if each.kind is not each.KEYWORD_ONLY:
                by_position.append(shape)
            if each.kind is not each.POSITIONAL_ONLY:
                by_name[each.name] = shape
    return by_position, rest, by_name, others


def _to_enum_member(classes: set[type], stored: Any) -> Any:
    """Convert a stored value to an enum member, if exactly one of the classes has a member with that value.

    Otherwise, or if the annotation allows any type, return the value unchanged.
    """
    found = []
    for cls in () if classes & {object, Any} else filter(is_value_like_enum, classes):
        with suppress(TypeError, ValueError):
            found.append(cls(stored))
    # Compare the values too, because an enum's ``_missing_`` hook may return a member with a different value.
    return found[0] if len(found) == 1 and found[0] == stored else stored


def _to_reference(model: Any, stored: Any) -> Any:
    with suppress(LookupError, ValueError):
        if type(stored) is not Tagged:
            return Reference.by_primary_key(model, stored)
        [(tag, content)] = stored.items()
        return Reference.by_primary_key(model, scalars.BY_TAG[tag].read(content))
    return stored


def _names_value_class(hint: Hint, origin: Any) -> bool:
    """Whether a part of an annotation names a class of values, and not just ``Union`` or ``Annotated``."""
    return (
        hint.value is not origin or objects.is_declarable(origin) or isinstance(origin, typing.TypeAliasType)
    )


def _evaluate_hint(hint: Hint) -> Any:
    text = hint.value.__forward_arg__ if isinstance(hint.value, typing.ForwardRef) else hint.value
    if type(text) is not str:
        return text
    try:
        value = eval(text, {}, _GuessingNamespace(namespace_of(hint)))  # noqa: S307 - source code, never stored data
    except Exception:
        return object
    return typing.ForwardRef(value) if type(value) is str else value


class _GuessingNamespace(dict[str, Any]):
    """A module's namespace, with guesses for the names that it imports only under TYPE_CHECKING."""

    def __missing__(self, name: str) -> Any:
        models = [each for each in apps.get_models() if each.__name__ == name]
        project_models = [each for each in models if each._meta.app_label != "django_backwave"]
        if len(project_models) == 1:
            return project_models[0]
        usual = (builtins, abc, typing, datetime, decimal, uuid)
        return next((vars(each)[name] for each in usual if name in vars(each)), object)
