"""Finds the classes that a job declares. A row names one by its bare name, so nothing is ever imported."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Iterable
from enum import Enum
from typing import TYPE_CHECKING, Any

from django_backwave.client import registry
from django_backwave.client.arguments import objects
from django_backwave.client.arguments.scalars import scalar_of
from django_backwave.client.arguments.type_hints import Hint, Unresolved, hints_of, parts_of
from django_backwave.client.payload import shown
from django_backwave.exceptions import InvalidJob

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask


class Declared:
    """The classes that some annotations lead to, by name, and the names that could not be evaluated."""

    def __init__(self) -> None:
        self.classes: dict[str, set[type]] = {}
        self.unresolved: set[Unresolved] = set()
        self._seen: dict[tuple[Any, ...], Hint] = {}  # holds the hints, so that their ids stay unique

    def add(self, hints: Iterable[Hint | Unresolved], *, exact: bool) -> None:
        """Follow hints. Only ``exact`` ones declare a class that passes as JSON, such as choices."""
        for hint in hints:
            if isinstance(hint, Unresolved):
                self.unresolved.add(hint)
            elif (key := (_identity(hint), exact)) not in self._seen:
                self._seen[key] = hint
                self.add(parts_of(hint), exact=exact)
                self._add_class(hint.value, exact=exact)

    def _add_class(self, kind: Any, *, exact: bool) -> None:
        if objects.is_declarable(kind):
            if exact := exact or not objects.passes_as_json(kind):
                self.classes.setdefault(kind.__qualname__, set()).add(kind)
            self.add(_field_hints(kind), exact=exact)
        elif typing.is_typeddict(kind):
            self.add(hints_of(kind).values(), exact=exact)


def _identity(hint: Hint) -> Any:
    """Return what tells hints apart. A recursive alias gives the same text again, in a new object."""
    text = getattr(hint.value, "__forward_arg__", hint.value)
    return (text, id(hint.owner)) if type(text) is str else id(hint.value)


def _field_hints(kind: Any) -> list[Hint]:
    if issubclass(kind, Enum):
        return []
    if objects.is_pydantic(kind):
        return [Hint(field.annotation, kind) for field in kind.model_fields.values()]
    hints = {name: hint for base in reversed(kind.__mro__) for name, hint in hints_of(base).items()}
    return [hints[name] for name in objects.names_of(kind) if name in hints]


def declared_by(task: BackWaveTask) -> Declared:
    """Return the classes in a job's ``types``, in its handler's annotations, and in their fields."""
    found, hints = Declared(), hints_of(inspect.unwrap(task.func))
    found.add(map(Hint, task.types), exact=True)
    found.add((hints[name] for name in registry.signature(task).parameters if name in hints), exact=False)
    return found


_known: dict[tuple[Any, ...], Declared] = {}


def classes_named(task: BackWaveTask, name: str) -> set[type]:
    """Return the classes of this name that a job declares."""
    key = (inspect.unwrap(task.func), task.types)  # an error tracker may wrap it anew for each enqueue
    found = _known.get(key)
    # A module that was still being imported at the last look may have the class by now.
    if found is None or (found.unresolved and name not in found.classes):
        found = _known[key] = declared_by(task)
    return found.classes.get(name, set())


def kept_in_arguments(task: BackWaveTask) -> tuple[type, ...]:
    """Return those of a job's ``types`` that count for its arguments, and not only for its steps."""
    return tuple(kind for kind in task.types if kind is bytes or objects.is_declarable(kind))


def as_types(value: Any, what: str) -> tuple[type, ...]:
    """Return the ``types`` of ``@job``. Raises InvalidJob."""
    if not isinstance(value, tuple | list):
        raise InvalidJob(f"{what} must be a list of classes, got {shown(value)}. For example: [Address].")
    for kind in value:
        is_built_in = isinstance(kind, type) and (kind in (dict, int, tuple) or scalar_of(kind))
        if not is_built_in and not objects.is_declarable(kind):
            raise InvalidJob(
                f"{what} takes enums, dataclasses, named tuples, pydantic models and bytes, and for the "
                f"results of steps also UUID, Decimal, dates, times, tuple and dict, got {shown(kind)}. Take "
                "it out: models need no declaration, and other classes can't be stored."
            )
    return tuple(value)
