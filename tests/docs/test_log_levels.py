"""Where the page of problems gives a log line's level, it gives the levels that the code uses."""

from __future__ import annotations

import ast
import re
from collections import defaultdict

from tests.docs.code_blocks import DOCS, ROOT

LEVEL = r"\b(?:DEBUG|INFO|WARNING|ERROR|CRITICAL)\b"
LEVELS_BY_METHOD = {
    "debug": "DEBUG",
    "info": "INFO",
    "warning": "WARNING",
    "error": "ERROR",
    "exception": "ERROR",
    "critical": "CRITICAL",
}


def documented_levels() -> dict[str, set[str]]:
    """Return the levels that each action's entry names, or the sentence that introduces its list."""
    page = (DOCS / "problems.md").read_text()
    levels = {}
    for introduction, entries in re.findall(r"^(.*)\n\n((?:- `action=.*\n(?:  .*\n)*)+)", page, re.MULTILINE):
        for entry in re.split(r"\n(?=- )", entries):
            if named := set(re.findall(LEVEL, f"{introduction} {entry}")):
                levels |= dict.fromkeys(re.findall(r"`action=(\w+)`", entry.partition(": ")[0]), named)
    return levels


def source_of_argument(argument: ast.expr, scope: ast.AST) -> str:
    """Return an argument's source, or for a variable, the source of all that the scope assigns to it."""
    if not isinstance(argument, ast.Name):
        return ast.unparse(argument)
    return " ".join(
        ast.unparse(node.value)
        for node in ast.walk(scope)
        if isinstance(node, ast.Assign) and re.search(rf"\b{argument.id}\b", ast.unparse(node.targets[0]))
    )


def logged_levels() -> dict[str, set[str]]:
    """Return the levels of each action in the package's calls of a logger."""
    levels = defaultdict(set)
    for path in (ROOT / "django_backwave").rglob("*.py"):
        source = path.read_text()
        if "action=" not in source:
            continue
        module = ast.parse(source)
        for function in ast.walk(module):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for action, level in actions_and_levels_in(function, module):
                    levels[action].add(level)
    return levels


def actions_and_levels_in(function: ast.AST, module: ast.Module) -> set[tuple[str, str]]:
    found = set()
    for call in ast.walk(function):
        match call:
            case ast.Call(func=ast.Attribute(attr="log"), args=[level, line, *_]):
                # Another function of the module may have chosen the level.
                levels = re.findall(LEVEL, source_of_argument(level, module))
            case ast.Call(func=ast.Name(id="log_frequent_line"), args=[_, level, line, *_]):
                levels = re.findall(LEVEL, source_of_argument(level, module))
            case ast.Call(func=ast.Attribute(attr=method), args=[line, *_]) if method in LEVELS_BY_METHOD:
                levels = [LEVELS_BY_METHOD[method]]
            case _:
                continue
        actions = re.findall(
            r"\baction=(\w+)", source_of_argument(line, function) or source_of_argument(line, module)
        )
        found |= {(action, level) for action in actions for level in levels}
    return found


def test_every_listed_level_is_the_one_in_the_code() -> None:
    documented, logged = documented_levels(), logged_levels()

    assert {"worker_stuck", "attempt_ended"} <= documented.keys(), "the page's levels were not found"
    assert documented == {action: logged[action] for action in documented}
