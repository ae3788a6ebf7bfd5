"""Tells which events answer the same wait, for a job that has not recorded that wait yet."""

import ast
import inspect
import sys
from functools import cache

from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.steps import without_suffix


def of(task: BackWaveTask | None, name: str, others: set[str]) -> set[str]:
    """Return those of the other events that may be awaited along with this one: all, if nobody can tell."""
    waits = _waits_in(inspect.unwrap(task.func).__module__) if task and others else []
    its = [wait for wait in waits if wait and name in wait]
    return others & set[str]().union(*its) if its and None not in waits else others


@cache
def _waits_in(module: str) -> list[set[str] | None]:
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
