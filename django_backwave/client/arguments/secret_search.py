"""Decides whether a call may have an argument that is annotated as ``Secret``.

Every enqueue asks this, also in projects without secrets. So the search imports nothing, unless a call has
text for a name that only an import can explain.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from types import ModuleType
from typing import TYPE_CHECKING, Any

from django_backwave import conf
from django_backwave.client import registry
from django_backwave.client.arguments.decorators import may_decorator_move_arguments
from django_backwave.client.arguments.evaluated_annotations import Annotation, read_name, read_type
from django_backwave.client.arguments.plain_text import has_plain_text
from django_backwave.client.arguments.skipped_imports import Imports, find_defining_module
from django_backwave.client.arguments.type_hints import (
    Hint,
    MissingName,
    NameResolver,
    UnknownType,
    type_hints_of,
)

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask

#: The module whose only class is ``Secret``. Its ``__module__`` identifies that class without an import.
SECRET_MODULE = "django_backwave.base.secret"  # noqa: S105

#: Stands for an annotation that has raised during the search. Its value must not have any text in it.
UNSEARCHABLE = read_type(UnknownType)

#: Bounds ``declares_secret``, because an error tracker may wrap a handler anew for each enqueue.
_MAX_DECISIONS = 10_000


class SecretSearch(IntEnum):
    """The result of a search for ``Secret`` in annotations. Of several, the greatest counts."""

    NOT_FOUND = 0
    #: There is a name that the search couldn't look up without an import, or not at all.
    MISSING_NAME = 1
    #: The search has raised, and keys are set. Without keys, such a search counts as NOT_FOUND.
    FAILED = 2
    FOUND = 3


class _SecretDecisions(dict[tuple[Any, tuple[type, ...]], SecretSearch]):
    def __missing__(self, key: tuple[Any, tuple[type, ...]]) -> SecretSearch:
        found, is_final = self.search(*key)
        if len(self) >= _MAX_DECISIONS:
            self.clear()
        if is_final:
            self[key] = found
        return found

    def search(self, handler: Any, types: tuple[type, ...]) -> tuple[SecretSearch, bool]:
        """Return the result for any callable, even an unhashable one, and whether it is final."""
        try:
            inner = inspect.unwrap(handler), types
            # The lookup raises for an unhashable object, which may hide a function that takes a secret.
            if inner in self or inner[0] is not handler:
                return self[inner], inner in self
            hints = [*_hints_of(handler).values()] if inspect.isroutine(handler) else []
        except Exception:  # decorators may raise anything when they are inspected
            if conf.value("ENCRYPTION_KEYS"):
                return SecretSearch.FAILED, False
            return SecretSearch.NOT_FOUND, True
        resolver = NameResolver(Imports.LOADED)
        results = [_search_hint(hint, resolver)[0] for hint in (*hints, *map(Hint, types))]
        result = max(results, default=SecretSearch.NOT_FOUND)
        return result, resolver.is_final or result is SecretSearch.FOUND


#: ``declares_secret[handler, classes]`` is false if neither a handler's annotations nor the classes' fields
#: can have a ``Secret``. The handler may be None. This is a dict, so that asking costs a job no call.
declares_secret = _SecretDecisions()


def search_any_callable(handler: Any) -> SecretSearch:
    """Return ``declares_secret[handler, ()]`` for a handler that may be an unhashable object."""
    try:
        return declares_secret[handler, ()]
    except TypeError:
        return declares_secret.search(handler, ())[0]


def call_may_have_secret(task: BackWaveTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a call needs ``secret_wrapping``. Imports the missing names of the parameters that get text."""
    if (search := declares_secret[task.func, task.types]) is not SecretSearch.MISSING_NAME:
        return bool(search)
    handler = inspect.unwrap(task.func)
    unknown = annotations_of(handler, imported=frozenset())
    with_text = frozenset(_parameters_with_text(task, unknown, args, kwargs))
    found = annotations_of(handler, imported=frozenset() if task.json_only else with_text)
    return any(needs_wrapping(task, found[name]) for name in with_text if name in found)


def fields_may_have_secret(task: BackWaveTask, value: Any) -> bool:
    """Whether an object, such as a dataclass, needs ``secret_wrapping``."""
    if (search := declares_secret[None, (type(value),)]) is not SecretSearch.MISSING_NAME:
        return bool(search)
    return has_plain_text(value) and any(
        needs_wrapping(task, each) for each in annotations_with_imports(task, type(value)).values()
    )


def _parameters_with_text(
    task: BackWaveTask, annotations: Mapping[str, Annotation], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterable[str]:
    if may_decorator_move_arguments(task, annotations, args, kwargs):
        return annotations if has_plain_text([args, kwargs]) else ()
    try:
        given = registry.signature(task).bind_partial(*args, **kwargs).arguments
    except TypeError:  # a decorator takes arguments of its own
        return annotations if has_plain_text([args, kwargs]) else ()
    return [name for name in annotations if has_plain_text(given.get(name))]


def needs_wrapping(task: BackWaveTask, annotation: Annotation) -> bool:
    """Whether an annotation has ``Secret`` in it, or may have."""
    return annotation is UNSEARCHABLE or has_secret(annotation) or bool(names_in_doubt(task, annotation))


def has_secret(annotation: Annotation) -> bool:
    """Whether ``Secret`` is anywhere in an annotation, or in the fields of a class that it names."""
    return any(each.__module__ == SECRET_MODULE for each in annotation.mentioned_classes)


def names_in_doubt(task: BackWaveTask, annotation: Annotation) -> list[str]:
    """Return the missing names in an annotation for which an enqueue refuses text."""
    return [each.__name__ for each in annotation.placeholders if _is_in_doubt(task, each)]


def _is_in_doubt(task: BackWaveTask, missing: MissingName) -> bool:
    if is_named_secret(missing):
        return True
    if task.json_only:  # it may be an installed app's, whose imports the project can't change
        return False
    # An unknown generic, as in ``SupportsRead[str]``, usually holds only what its brackets say.
    if conf.value("ENCRYPTION_KEYS") and not missing.is_generic:
        return True
    return _is_defined_beside_secret(missing.__name__, missing.__module__)


def is_named_secret(missing: MissingName) -> bool:
    """Whether a missing name is ``Secret`` itself, with or without a module."""
    return missing.__name__.rpartition(".")[2] == "Secret"


def _is_defined_beside_secret(name: str, module: str) -> bool:
    """Whether a name may be an alias that a module defines for type checkers, as in ``Token = Secret``."""
    prefix, _, name = name.rpartition(".")
    if prefix:
        if type(owner := read_name(prefix, module, Imports.LOADED).value) is not ModuleType:
            return False
        module = owner.__name__
    home = find_defining_module(name, module)
    return home is not None and has_secret(read_name("Secret", home, Imports.LOADED))


_annotations_by_owner: dict[tuple[Any, frozenset[str]], dict[str, Annotation]] = {}


def annotations_of(owner: Any, *, imported: frozenset[str]) -> dict[str, Annotation]:
    """Return a function's annotations that have ``Secret`` or a missing name. A class annotates its "self".

    Only the annotations of the parameters in ``imported`` may cause an import.
    """
    if (found := _annotations_by_owner.get((owner, imported))) is None:
        importing, other = NameResolver(Imports.ANY), NameResolver(Imports.LOADED)
        found = {}
        for name, hint in _hints_of(owner).items():
            result, annotation = _search_hint(hint, importing if name in imported else other)
            if result:
                found[name] = annotation
        if importing.is_final and other.is_final:
            _annotations_by_owner[owner, imported] = found
    return found


def annotations_with_imports(task: BackWaveTask, owner: Any) -> dict[str, Annotation]:
    """Return ``annotations_of`` with all imports run, unless the task can't have a secret anyway."""
    found = annotations_of(owner, imported=frozenset())
    return found if task.json_only else annotations_of(owner, imported=frozenset(found))


def _hints_of(owner: Any) -> dict[str, Hint]:
    if isinstance(owner, type):
        return {"self": Hint(owner, owner)}
    return {name: hint for name, hint in type_hints_of(owner).items() if name != "return"}


def _search_hint(hint: Hint, resolver: NameResolver) -> tuple[SecretSearch, Annotation]:
    """Search one annotation, so that its failure hides no other parameter's secret."""
    try:
        annotation = Annotation(hint, resolver)
        if has_secret(annotation):
            return SecretSearch.FOUND, annotation
        return SecretSearch.MISSING_NAME if annotation.placeholders else SecretSearch.NOT_FOUND, annotation
    except Exception:  # a class or an alias may raise anything when it is inspected
        if not conf.value("ENCRYPTION_KEYS"):
            return SecretSearch.NOT_FOUND, UNSEARCHABLE
        resolver.is_final = False  # the cause may pass, as a circular import does
        return SecretSearch.FAILED, UNSEARCHABLE
