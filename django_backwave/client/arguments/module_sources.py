"""Reads modules' source code to see what they import for type checkers. It imports and runs nothing."""

import ast
import inspect
import sys
import tokenize
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name

#: The packages that define no alias of ``Secret``, so that their source need not be read.
_SKIPPED_PACKAGES = frozenset({"django", "django_backwave", *sys.stdlib_module_names})

#: How many packages may pass a name on. This also ends a cycle of imports.
_MAX_REEXPORTS = 4

#: The file name under which source is parsed, so that a filter can match its warnings and no others.
_PARSED_FILE_NAME = "<source read by django_backwave>"


def module_source(name: str) -> str:
    """Return the source code of a module, or "" if there is none."""
    with suppress(Exception):  # an import hook may raise anything
        if name in sys.modules:
            return inspect.getsource(sys.modules[name])
        if (spec := _find_spec(name)) and spec.origin and spec.origin.endswith(".py"):
            with tokenize.open(spec.origin) as file:
                return file.read()
    return ""


def parse_source(source: str) -> ast.Module:
    """Return a module's syntax tree, which is empty if the source is invalid."""
    # Don't repeat the compiler's warnings, or fail under ``-W error``. catch_warnings() isn't thread-safe.
    warnings.filterwarnings("ignore", module=_PARSED_FILE_NAME)
    try:
        return ast.parse(source, _PARSED_FILE_NAME)
    except (SyntaxError, ValueError, RecursionError):  # the file may have been edited since its import
        return ast.Module([], [])


@lru_cache(maxsize=64)
def type_checking_statements(source: str) -> list[ast.stmt]:
    """Return the statements under ``if TYPE_CHECKING``."""
    if "TYPE_CHECKING" not in source:
        return []
    return [
        statement
        for node in _module_level_statements(parse_source(source))
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
        for statement in _module_level_statements(node)
    ]


@cache
def may_import_secret_for_type_checkers(module: str) -> bool:
    """Whether a module may get this package's ``Secret``, or an alias of it, under ``if TYPE_CHECKING``.

    A module that expects the name from a star import counts too, because it also lacks it at run time.
    """
    if module.partition(".")[0] in _SKIPPED_PACKAGES:
        return False
    if not (statements := type_checking_statements(module_source(module))):
        return _expects_secret_from_star_import(module)
    imports = _imports(statements, module)
    return may_export_secret(module) or any(may_export_secret(source, name) for source, name, _ in imports)


@cache
def may_export_secret(module: str, name: str = "", depth: int = 0) -> bool:
    """Whether a module imports this package's ``Secret``, or is a package with ``name`` from such a one."""
    if depth > _MAX_REEXPORTS or module.partition(".")[0] in _SKIPPED_PACKAGES:
        return False
    source = module_source(module)
    if "django_backwave" in source and "Secret" in source and _imports_secret(parse_source(source), module):
        return True
    if _expects_secret_from_star_import(module) or (name == "Secret" and star_import_omits_secret(module)):
        return True
    if not (name and _search_path(module)):
        return False
    imports = _imports(ast.walk(parse_source(source)), module)  # also those in a ``__getattr__()``
    return may_export_secret(f"{module}.{name}") or any(
        may_export_secret(origin, name if bound == "*" else imported, depth + 1)
        for origin, imported, bound in imports
        if bound in (name, "*")
    )


@cache
def star_import_omits_secret(module: str) -> bool:
    """Whether a module star-imports this package, maybe through others, and has no ``Secret`` of its own."""
    pending, seen = [module], set[str]()
    while pending:
        current = pending.pop()
        if current not in seen and current.partition(".")[0] not in _SKIPPED_PACKAGES:
            source = module_source(current)
            nodes = list(ast.walk(parse_source(source)))
            if not source or any(map(_binds_secret, nodes)):
                return False
            pending += (origin for origin, name, _ in _imports(nodes, current) if name == "*")
        seen.add(current)
    return "django_backwave" in seen


def _binds_secret(node: ast.AST) -> bool:
    if isinstance(node, ast.Name):
        return node.id == "Secret" and isinstance(node.ctx, ast.Store)
    # An import, a class, a function or a type parameter.
    return (getattr(node, "asname", None) or getattr(node, "name", None)) == "Secret"


def _expects_secret_from_star_import(module: str) -> bool:
    source = module_source(module)
    if "Secret" not in source or "import *" not in source:
        return False
    names = (node.id for node in ast.walk(parse_source(source)) if isinstance(node, ast.Name))
    return "Secret" in names and star_import_omits_secret(module)


def _imports_secret(tree: ast.Module, module: str) -> bool:
    for source, name, bound in _imports(ast.walk(tree), module):
        if source.partition(".")[0] == "django_backwave" and (
            name == "Secret" or f"{bound}.Secret" in ast.unparse(tree)
        ):
            return True
    return False


def _imports(nodes: Iterable[ast.AST], module: str) -> Iterator[tuple[str, str, str]]:
    """Yield each import's module, the name that it takes from there or "", and the name that it binds."""
    package = module if _search_path(module) else module.rpartition(".")[0]
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((each.name, "", each.asname or each.name.partition(".")[0]) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # a relative import outside any package
                source = resolve_name("." * node.level + (node.module or ""), package)
                yield from ((source, each.name, each.asname or each.name) for each in node.names)


def _module_level_statements(node: ast.AST) -> Iterator[ast.stmt]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        if isinstance(child, ast.If | ast.Try | ast.ExceptHandler):
            yield from _module_level_statements(child)


def _find_spec(name: str) -> ModuleSpec | None:
    """Find a module. For a dotted name, ``find_spec()`` would import the packages above it."""
    package, _, own_name = name.rpartition(".")
    return PathFinder.find_spec(own_name, _search_path(package)) if package else find_spec(name)


def _search_path(module: str) -> list[str]:
    """Return the folders of a package. Any other module has none."""
    with suppress(Exception):  # an import hook may raise anything
        if spec := _find_spec(module):
            return list(spec.submodule_search_locations or ())
    return []
