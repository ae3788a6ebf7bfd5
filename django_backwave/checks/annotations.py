"""The check for classes of arguments that an annotation names, but does not declare."""

import inspect
import sys
from collections.abc import Iterator
from functools import reduce
from typing import Any

from django.core.checks import CheckMessage, Warning

from django_backwave.checks.imports import imports_of
from django_backwave.client import registry
from django_backwave.client.arguments.annotated import is_member_class, shapes_of
from django_backwave.client.arguments.declared import Declared, declared_by, kept_in_arguments
from django_backwave.client.arguments.hints import Hint, Unresolved


def hidden_classes() -> Iterator[CheckMessage]:
    """Report annotations that name a class in vain: it is not imported, or passes as JSON (W020).

    Most names under ``TYPE_CHECKING`` are models or need no declaration for another reason. So each one is
    looked up in the modules that are loaded, and only reported if it is known to matter.
    """
    imports: dict[str, dict[str, str]] = {}
    for task in (task for task in registry.tasks() if not task.json_only):
        found, hidden = declared_by(task), Declared()
        for module in {each.module for each in found.unresolved} - imports.keys():
            imports[module] = _imports(module)
        hidden.add((Hint(_meant(each, imports[each.module])) for each in found.unresolved), exact=False)
        if names := ", ".join(sorted(hidden.classes.keys() - found.classes.keys())):
            yield Warning(
                f"The annotations of the job {task.job_name!r} lead to {names} only under TYPE_CHECKING, so "
                "an enqueue with such an argument is refused.",
                hint="Import what they name outside TYPE_CHECKING, or list the classes in @job(types=[...]).",
                id="django_backwave.W020",
            )
        named = (kind for shape in shapes_of(task).values() for kind in shape.all_kinds())
        kept = (*kept_in_arguments(task), *filter(is_member_class, named))
        flattened = (kind for kind in found.flattened | hidden.flattened if not issubclass(kind, kept))
        if names := ", ".join(sorted(kind.__qualname__ for kind in flattened)):
            yield Warning(
                f"The annotations of the job {task.job_name!r} lead to {names}, whose instances pass as "
                "JSON: the handler gets a plain list, dict, string or number in their place.",
                hint="List the classes in @job(types=[...]), or annotate what the handler gets.",
                id="django_backwave.W020",
            )


def _imports(module_name: str) -> dict[str, str]:
    """Return the dotted path of each name that a module's source imports, whether that runs or not."""
    module = sys.modules.get(module_name)
    return {} if module is None else {name: path for path, name in imports_of(module) if name}


def _meant(unresolved: Unresolved, imports: dict[str, str]) -> Any:
    """Return what a name stands for, or None. It imports nothing: the module may exist only as stubs."""
    first, *rest = unresolved.name.split(".")
    parts = [*imports.get(first, first).split("."), *rest]
    for cut in range(len(parts) - 1, 0, -1):
        if (module := sys.modules.get(".".join(parts[:cut]))) is not None:
            return reduce(lambda owner, name: inspect.getattr_static(owner, name, None), parts[cut:], module)
    return None
