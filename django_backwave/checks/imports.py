"""Finds out what a module imports by parsing its source, so that a check need not run those imports."""

import ast
import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from types import ModuleType


def find_imports(module: ModuleType, statements: Callable[[ast.AST], Iterable[ast.AST]]) -> Iterator[str]:
    """Yield the dotted path of everything that a module imports.

    ``statements`` selects the AST nodes to examine. A module without readable source yields nothing.
    """
    try:
        tree = ast.parse(inspect.getsource(module))
    except (OSError, TypeError, SyntaxError):
        return
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # an invalid relative import, in a branch that never runs
                base = resolve_name("." * node.level + (node.module or ""), module.__package__)
                yield base
                yield from (f"{base}.{each.name}" for each in node.names)
