"""Parses a handler's source to find which events are alternatives in one ``receive_any()`` call.

``send_event(unless_late=True)`` needs this if the job has not reached that call yet.
"""

import ast
import inspect
import sys
from functools import cache

from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.steps import mask_step_suffix


def find_competing_events(task: BackWaveTask | None, name: str, others: set[str]) -> set[str]:
    """Return the events in ``others`` that the handler awaits in the same call as the event ``name``.

    If the handler's source doesn't show that, return all of ``others``.
    """
    waits = _parse_receive_calls(inspect.unwrap(task.func).__module__) if task and others else []
    own_waits = [wait for wait in waits if wait and name in wait]
    return others & set[str]().union(*own_waits) if own_waits and None not in waits else others


@cache
def _parse_receive_calls(module: str) -> list[set[str] | None]:
    """Return the event names of each ``receive`` or ``receive_any`` call in a module's source.

    A ``receive_any`` whose names are not literals gives None.
    """
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except KeyError, OSError, SyntaxError, TypeError:
        return []
    waits: list[set[str] | None] = []
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(attr="receive" | "areceive"), [ast.Constant(str(name)), *_]):
                waits.append({mask_step_suffix(name)})
            case ast.Call(ast.Attribute(attr="receive_any" | "areceive_any"), names):
                base_names = [
                    mask_step_suffix(str(each.value)) for each in names if isinstance(each, ast.Constant)
                ]
                waits.append(set(base_names) if len(base_names) == len(names) else None)
    return waits
