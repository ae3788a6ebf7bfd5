"""Finds in a handler's source which events answer the same wait, before the job has recorded that wait."""

import ast
import inspect
import sys
from functools import cache

from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.steps import without_suffix


def find_competing(task: BackWaveTask | None, name: str, others: set[str]) -> set[str]:
    """Return the events in ``others`` that may share a wait with ``name``; all of them if that is unknown."""
    waits = _parse_waits_in_module(inspect.unwrap(task.func).__module__) if task and others else []
    own_waits = [wait for wait in waits if wait and name in wait]
    return others & set[str]().union(*own_waits) if own_waits and None not in waits else others


@cache
def _parse_waits_in_module(module: str) -> list[set[str] | None]:
    """Return the events of each wait in a module's source; None for a ``receive_any`` that computes them."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except (KeyError, OSError, SyntaxError, TypeError):
        return []
    waits: list[set[str] | None] = []
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(attr="receive" | "areceive"), [ast.Constant(str(name)), *_]):
                waits.append({without_suffix(name)})
            case ast.Call(ast.Attribute(attr="receive_any" | "areceive_any"), names):
                words = [without_suffix(str(each.value)) for each in names if isinstance(each, ast.Constant)]
                waits.append(set(words) if len(words) == len(names) else None)
    return waits
