"""Evaluates annotations with names that exist only under ``if TYPE_CHECKING``, by reading the source.

Guessing from the name would miss ``import Secret as Token``, and mistake a project's own ``Secret`` for ours.
"""

import __future__

import ast
import builtins
import sys
from contextlib import suppress
from copy import deepcopy
from importlib import import_module
from importlib.util import resolve_name
from types import GenericAlias, ModuleType
from typing import Any, TypeAliasType, get_origin

from django_backwave import conf
from django_backwave.client.arguments.module_sources import (
    may_export_secret,
    module_source,
    parse_source,
    star_import_omits_secret,
    type_checking_statements,
)
from django_backwave.client.arguments.type_hints import Hint, eval_namespace, type_subexpressions

#: The modules whose functions and classes only describe types, so that using them has no side effect.
TYPING_MODULES = ("typing", "typing_extensions")
_CONTAINER_MODULES = ("builtins", "collections", "collections.abc")


class UnknownType:
    """Stands for a name that can't be evaluated. ``UnknownType[Secret]`` still shows what it contains."""

    def __class_getitem__(cls, arguments: Any) -> GenericAlias:
        return GenericAlias(cls, arguments)


class PossibleSecret(UnknownType):
    """Stands for a name that can't be evaluated, and that may mean ``Secret``. It takes only a ``Secret``."""


class _SecretImportError(ImportError):
    """A module that imports ``Secret`` can't be imported."""


class NameResolver:
    """Evaluates annotations. ``is_final`` turns false if a module that is being imported lacked a name."""

    def __init__(self) -> None:
        self.is_final = True
        self._values: dict[tuple[str, str], Any] = {}
        self._failed: set[tuple[str, str]] = set()  # the names whose statement has raised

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
        try:
            return alias.__value__
        except Exception as error:
            missing_name = error.name if isinstance(error, NameError) else None
        for node in ast.walk(parse_source(module_source(alias.__module__ or ""))):
            if isinstance(node, ast.TypeAlias) and node.name.id == alias.__name__:
                return ast.unparse(node.value)
        return missing_name or UnknownType

    def _evaluate_node(self, node: ast.expr, module: str, namespace: dict[str, Any]) -> Any:
        self._add_missing_names(node, module, namespace)
        with suppress(Exception):
            return eval(ast.unparse(node), namespace)  # noqa: S307 - source code, never stored data
        match node:
            case ast.Attribute(value=ast.Name(id=name), attr="Secret") if self._is_undefined(module, name):
                return _undefined_secret()
            case ast.Attribute(value=parent, attr="Secret"):
                owner = self._evaluate_node(parent, module, namespace)
                if type(owner) is ModuleType and star_import_omits_secret(owner.__name__):
                    return PossibleSecret
        parts = [self._evaluate_node(each, module, namespace) for each in type_subexpressions(node)]
        return GenericAlias(UnknownType, tuple(parts))

    def _add_missing_names(self, node: ast.AST, module: str, namespace: dict[str, Any]) -> None:
        for each in ast.walk(node):
            if isinstance(each, ast.Name) and each.id not in namespace and not hasattr(builtins, each.id):
                namespace[each.id] = self._resolve_name(module, each.id)
                if each.id == "Secret" and self._is_undefined(module, each.id):
                    namespace[each.id] = _undefined_secret()

    def _is_undefined(self, module: str, name: str) -> bool:
        """Whether nothing defines a name that was looked up, as when its import or its source is missing."""
        is_unknown = self._values.get((module, name)) is UnknownType
        return is_unknown and (module, name) not in self._failed and not _is_being_imported(module)

    def _resolve_name(self, module_name: str, name: str) -> Any:
        key = module_name, name
        if key not in self._values:
            is_omitted = name == "Secret" and star_import_omits_secret(module_name)
            self._values[key] = PossibleSecret if is_omitted else UnknownType  # ends a cycle of definitions
            for statement in type_checking_statements(module_source(module_name)):
                try:
                    value = self._bound_value(statement, sys.modules[module_name], name)
                except _SecretImportError:  # a circular import succeeds later
                    self._values[key], self.is_final = PossibleSecret, False
                except Exception:  # it may import a package that only type checkers have
                    self._failed.add(key)
                else:
                    if value is not UnknownType:
                        self._values[key] = value
            if _is_being_imported(module_name):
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
                harmless = _SideEffectRemover(namespace).visit(deepcopy(statement))
                flags = __future__.annotations.compiler_flag
                code = compile(ast.unparse(harmless), module.__name__, "exec", flags)
                exec(code, namespace)  # noqa: S102 - source code, never stored data
                return namespace[name]
        return UnknownType

    def _import_name(self, module_name: str, name: str) -> Any:
        with suppress(AttributeError):
            return getattr(_import_if_allowed(module_name, name), name)
        value = self._resolve_name(module_name, name)
        return _import_if_allowed(f"{module_name}.{name}") if value is UnknownType else value


class _SideEffectRemover(ast.NodeTransformer):
    """Reduces a statement to what describes a type. Its author never meant it to run.

    A subclass of a model, for example, would be registered with Django, although it has no table.
    """

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._namespace = namespace

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        is_harmless = getattr(self._evaluate(node.func), "__module__", "") in TYPING_MODULES
        return node if is_harmless else ast.Name("object", ast.Load())

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        fields = [each for each in node.body if isinstance(each, ast.AnnAssign) and each.value is None]
        node.body, node.decorator_list, node.keywords = [*fields, ast.Pass()], [], []
        self.generic_visit(node)
        node.bases = [each for each in node.bases if self._is_harmless_base(each)]
        return node

    def _is_harmless_base(self, node: ast.expr) -> bool:
        value = self._evaluate(node.value if isinstance(node, ast.Subscript) else node)
        base = get_origin(value) or value
        is_typed_dict = hasattr(base, "__total__")
        return is_typed_dict or getattr(base, "__module__", "") in (*TYPING_MODULES, *_CONTAINER_MODULES)

    def _evaluate(self, node: ast.expr) -> Any:
        with suppress(Exception):
            return eval(ast.unparse(node), self._namespace)  # noqa: S307 - source code, never stored data
        return UnknownType


def _undefined_secret() -> type[UnknownType]:
    # Without keys, this may be a project that has never used this package's class, and must keep working.
    return PossibleSecret if conf.value("ENCRYPTION_KEYS") else UnknownType


def _is_being_imported(module: str) -> bool:
    return getattr(getattr(sys.modules.get(module), "__spec__", None), "_initializing", False)


def _import_if_allowed(module: str, name: str = "") -> ModuleType:
    """Return a module, or raise. Imports have side effects, so only a project with secrets gets new ones."""
    if module in sys.modules or not may_export_secret(module, name):
        is_harmless = module.partition(".")[0] in ("django_backwave", *sys.stdlib_module_names)
        return import_module(module) if is_harmless or conf.value("ENCRYPTION_KEYS") else sys.modules[module]
    try:
        return import_module(module)
    except Exception as error:
        raise _SecretImportError(module) from error
