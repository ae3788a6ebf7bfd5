"""Reads the project's own source files, to find jobs in modules that were never imported."""

import ast
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from itertools import takewhile
from pathlib import Path
from types import ModuleType

from django.apps import apps
from django.conf import settings

_BACKWAVE_ROOT = Path(__file__).parents[1]
_TEST_MODULE_PATTERN = re.compile(r"(^|\.)(tests?|testing|conftest|tests?_\w+|\w+_tests?)(\.|$)")


def is_test_module(module: str) -> bool:
    """Whether a module belongs to the tests, by its name."""
    return bool(_TEST_MODULE_PATTERN.search(module))


def is_project_path(path: Path) -> bool:
    """Whether a path belongs to the project, and not to an installed library or to django_backwave."""
    return not ({"site-packages", "dist-packages"} & set(path.parts) or path.is_relative_to(_BACKWAVE_ROOT))


def read_modules() -> Iterator[tuple[str, str]]:
    """Yield the name and the source of each module in the project's own apps and its settings' package."""
    app_names = {Path(config.path): config.name for config in apps.get_app_configs()}
    for root in filter(is_project_path, app_names):
        yield from _read_package(app_names[root], root, skips=app_names.__contains__)
    for name, root in _settings_package():
        if is_project_path(root) and not any(root.is_relative_to(app) for app in app_names):
            yield from _read_package(name, root, skips=lambda each: each in app_names or _stands_alone(each))


def _settings_package() -> Iterator[tuple[str, Path]]:
    """Yield the name and folder of ``mysite``, if the settings are ``mysite.settings`` or a module in it.

    Never yield the project's root, which may hold anything, such as scripts and other services.
    """
    parents = (getattr(settings, "SETTINGS_MODULE", None) or "").split(".")[:-1]
    name = ".".join(takewhile(lambda part: part != "settings", parents))
    for folder in map(Path, getattr(sys.modules.get(name), "__path__", ())):
        if not (_is_on_import_path(folder) or (folder / "manage.py").exists()):
            yield name, folder


def _stands_alone(folder: Path) -> bool:
    """Whether a folder in the settings' package must not be searched as a part of that package.

    An app that is not installed may be meant for another environment. The modules in a folder on the import
    path are imported under other names.
    """
    is_app = any((folder / each).exists() for each in ("apps.py", "models.py", "models", "migrations"))
    return is_app or _is_on_import_path(folder)


def _is_on_import_path(folder: Path) -> bool:
    return os.path.realpath(folder) in map(os.path.realpath, sys.path)


def _read_package(name: str, root: Path, *, skips: Callable[[Path], bool]) -> Iterator[tuple[str, str]]:
    """Yield the name and the source of a package's modules, except for tests and the folders to skip."""
    for folder, inner, files in root.walk():
        inner[:] = [
            each
            for each in inner
            if each in ("jobs", "tasks") or (folder / each / "__init__.py").exists()
            if each != "migrations" and not is_test_module(each) and not skips(folder / each)
        ]
        for path in (folder / each for each in files if each.endswith(".py")):
            parts = path.relative_to(root).with_suffix("").parts
            if not is_test_module(module := ".".join([name, *parts]).removesuffix(".__init__")):
                with suppress(OSError):
                    yield module, path.read_text(encoding="utf-8", errors="replace")


def find_modules_using_decorator(sources: Mapping[str, str], package: str, decorator: str) -> list[str]:
    """Return the modules whose source uses a package's decorator without a ``backend=`` argument."""
    imports = re.compile(rf"^from {package}[\w.]* import (\([^)]*|.*)\b{decorator}\b(?! as)", re.MULTILINE)
    # The arguments may span several lines, up to the next decorator or the function.
    arguments = r"(?:(?!^(?:@|def |async def )).)*?"
    uses = re.compile(rf"^@{decorator}\b(?!{arguments}backend\s*=)", re.MULTILINE | re.DOTALL)
    return [
        module
        for module, text in sources.items()
        if f"@{decorator}" in text and imports.search(text) and uses.search(text)
    ]


def find_imports(module: ModuleType, statements: Callable[[ast.AST], Iterable[ast.AST]]) -> Iterator[str]:
    """Yield the dotted path of everything that a module imports, without running those imports.

    ``statements`` selects the AST nodes to examine. A module without readable source yields nothing.
    """
    try:
        tree = ast.parse(inspect.getsource(module))
    except OSError, TypeError, SyntaxError:
        return
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # an invalid relative import, in a branch that never runs
                base = resolve_name("." * node.level + (node.module or ""), module.__package__)
                yield base
                yield from (f"{base}.{each.name}" for each in node.names)
