"""Evaluates annotations with names that exist only under ``if TYPE_CHECKING``, by reading the source.

Guessing from the name would miss ``import Secret as Token``, and mistake a project's own ``Secret`` for ours.
"""

import __future__

import ast
import builtins
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from importlib.util import resolve_name
from types import GenericAlias, ModuleType
from typing import Any, TypeAliasType

from django_backwave import conf
from django_backwave.client.arguments.type_hints import (
    Hint,
    eval_namespace,
    module_source,
    type_subexpressions,
)


class UnknownType:
    """Stands for a name that can't be evaluated. ``UnknownType[Secret]`` still shows what it contains."""

    def __class_getitem__(cls, arguments: Any) -> GenericAlias:
        return GenericAlias(cls, arguments)


class NameResolver:
    """Evaluates annotations. ``is_final`` turns false if a module that is being imported lacked a name."""

    def __init__(self) -> None:
        self.is_final = True
        self._values: dict[tuple[str, str], Any] = {}

    def evaluate(self, text: str, hint: Hint) -> Any:
        """Return the value of a string annotation. Never raises."""
        try:
            node = ast.parse(text.strip().removeprefix("*"), mode="eval").body
        except (SyntaxError, ValueError):
            return UnknownType
        value = self._evaluate_node(node, hint.module, eval_namespace(hint))
        return next(iter(value)) if text.startswith("*") and isinstance(value, GenericAlias) else value

    def evaluate_alias(self, alias: TypeAliasType) -> Any:
        """Return the value of a ``type`` statement, or else its source as a string annotation."""
        with suppress(Exception):
            return alias.__value__
        for node in ast.walk(_parse_source(module_source(alias.__module__ or ""))):
            if isinstance(node, ast.TypeAlias) and node.name.id == alias.__name__:
                return ast.unparse(node.value)
        return UnknownType

    def _evaluate_node(self, node: ast.expr, module: str, namespace: dict[str, Any]) -> Any:
        self._add_missing_names(node, module, namespace)
        with suppress(Exception):
            return eval(ast.unparse(node), namespace)  # noqa: S307 - source code, never stored data
        parts = [self._evaluate_node(each, module, namespace) for each in type_subexpressions(node)]
        return GenericAlias(UnknownType, tuple(parts))

    def _add_missing_names(self, node: ast.AST, module: str, namespace: dict[str, Any]) -> None:
        for each in ast.walk(node):
            if isinstance(each, ast.Name) and each.id not in namespace and not hasattr(builtins, each.id):
                namespace[each.id] = self._resolve_name(module, each.id)

    def _resolve_name(self, module_name: str, name: str) -> Any:
        key = module_name, name
        if key not in self._values:
            self._values[key] = UnknownType  # ends a cycle of definitions
            for statement in _type_checking_statements(module_source(module_name)):
                with suppress(Exception):  # it may import a package that only type checkers have
                    value = self._bound_value(statement, sys.modules[module_name], name)
                    if value is not UnknownType:
                        self._values[key] = value
            spec = getattr(sys.modules.get(module_name), "__spec__", None)
            if getattr(spec, "_initializing", False):
                self.is_final = False
        return self._values[key]

    def _bound_value(self, statement: ast.stmt, module: ModuleType, name: str) -> Any:
        """Return the value that a statement would give a name, or UnknownType if it gives none."""
        match statement:
            case ast.Import(names=aliases):
                for alias in aliases:
                    if name == (alias.asname or alias.name.partition(".")[0]):
                        imported = _import_if_allowed(alias.name)
                        return imported if alias.asname else sys.modules[name]
            case ast.ImportFrom(module=path, names=aliases, level=level):
                for alias in aliases:
                    if (alias.asname or alias.name) in (name, "*"):
                        source = resolve_name("." * level + (path or ""), module.__package__)
                        return self._import_name(source, alias.name if alias.asname else name)
            case (
                ast.ClassDef(name=target)
                | ast.TypeAlias(name=ast.Name(id=target))
                | ast.Assign(targets=[ast.Name(id=target)])
                | ast.AnnAssign(target=ast.Name(id=target))
            ) if target == name:
                namespace = {**vars(module), "__annotations__": {}}
                self._add_missing_names(statement, module.__name__, namespace)
                flags = __future__.annotations.compiler_flag
                code = compile(ast.Module([statement], []), module.__name__, "exec", flags)
                exec(code, namespace)  # noqa: S102 - source code, never stored data
                return namespace[name]
        return UnknownType

    def _import_name(self, module_name: str, name: str) -> Any:
        with suppress(AttributeError):
            return getattr(_import_if_allowed(module_name), name)
        value = self._resolve_name(module_name, name)
        return _import_if_allowed(f"{module_name}.{name}") if value is UnknownType else value


def _import_if_allowed(name: str) -> ModuleType:
    """Return a module, or raise. Imports have side effects, so only a project with keys gets new ones."""
    is_harmless = name.partition(".")[0] in ("django_backwave", *sys.stdlib_module_names)
    return import_module(name) if is_harmless or conf.value("ENCRYPTION_KEYS") else sys.modules[name]


def _parse_source(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):  # the file has been edited since its import
        return ast.Module([], [])


@lru_cache(maxsize=64)
def _type_checking_statements(source: str) -> list[ast.stmt]:
    return [
        statement
        for node in _module_level_statements(_parse_source(source))
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
        for statement in _module_level_statements(node)
    ]


def _module_level_statements(node: ast.AST) -> Iterator[ast.stmt]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        if isinstance(child, ast.If | ast.Try | ast.ExceptHandler):
            yield from _module_level_statements(child)
