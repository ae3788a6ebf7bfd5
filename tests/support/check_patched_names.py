"""Part of `make check`: finds the names in tests that the package no longer has.

A test names what it patches in a string, where no linter looks. If the test seldom runs, nobody notices that
the name has moved. And a value that is assigned to a module's lost constant never fails at all.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory

import django
from django.conf import settings

PACKAGE = "django_backwave"
TESTS = Path(__file__).parents[1]

#: A dotted path into the package. Shorter ones are also the names of loggers, checks and permissions.
PATH = re.compile(rf"{PACKAGE}(\.[A-Za-z_]\w*){{2,}}")

#: Says, on the string's line, that the test needs a path that leads nowhere.
ON_PURPOSE = "# no such name"

#: Functions that take what they patch as a path, or as an object and the name of its attribute.
PATCHES = {"patch", "object", "setattr", "delattr"}


def find_package_paths(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield each path into the package with its line. One that is put together ends with a brace."""
    pairs = set(find_package_imports(tree))
    meanings = Counter(name for name, _ in pairs)
    imported = {name: path for name, path in pairs if meanings[name] == 1}  # a function may import another
    for node in ast.walk(tree):
        match node:
            case ast.Constant(str(text)) if PATH.fullmatch(text):
                yield node.lineno, text
            case ast.Attribute(ctx=ast.Store()) if path := resolve_dotted_path(node, imported):
                yield node.lineno, path
            case ast.Call(ast.Name(called) | ast.Attribute(attr=called), arguments, keywords):
                may_be_new = any(each.arg in ("create", "raising") for each in keywords)
                if called in PATCHES and not may_be_new and (path := patch_target_path(arguments, imported)):
                    yield node.lineno, path


def patch_target_path(arguments: list[ast.expr], imported: dict[str, str]) -> str | None:
    match arguments:
        case [ast.Constant(str(path)), *_] if path.startswith(f"{PACKAGE}."):
            return path
        case [ast.JoinedStr([ast.Constant(str(start)), *_]), *_] if start.startswith(f"{PACKAGE}."):
            return start + "{"
        case [target, ast.Constant(str(name)), *_] if path := resolve_dotted_path(target, imported):
            return f"{path}.{name}"
    return None


def find_package_imports(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield each name that a file imports from the package, with its path."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for each in node.names:
                path = each.name if isinstance(node, ast.Import) else f"{node.module}.{each.name}"
                if path.partition(".")[0] == PACKAGE:
                    yield each.asname or each.name, path


def resolve_dotted_path(node: ast.expr, imported: dict[str, str]) -> str | None:
    match node:
        case ast.Name(name):
            return imported.get(name)
        case ast.Attribute(value, name) if path := resolve_dotted_path(value, imported):
            return f"{path}.{name}"
    return None


def problems(source: str) -> list[tuple[int, str]]:
    """Return what is wrong in a file's text, by line."""
    found, lines = set(), source.splitlines()
    for line, path in find_package_paths(ast.parse(source)):
        if path.endswith("{"):
            found.add((line, f"{path}…}} can't be checked. Write each path whole."))
        elif ON_PURPOSE not in lines[line - 1]:
            try:
                resolve_name(path)
            except AssertionError:
                continue  # a module for another operating system
            except AttributeError, ImportError:
                found.add((line, f"{path} does not exist. Give its new name, or add `{ON_PURPOSE}`."))
    return sorted(found)


def main() -> int:
    files = sorted(TESTS.rglob("*.py"))
    with TemporaryDirectory() as folder:
        os.environ.update(
            DJANGO_SETTINGS_MODULE="tests.settings",
            BACKWAVE_TEST_DATABASE="sqlite",
            BACKWAVE_TEST_FOLDER=folder,
            BACKWAVE_TEST_CELERY_FOLDER=folder,
        )
        django.setup()
        settings.BACKWAVE = {"CELERY_APP": "tests.contrib.celery.project"}  # some modules need one
        found = [f"{file}:{line}: {text}\n" for file in files for line, text in problems(file.read_text())]
    sys.stderr.writelines(found)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
