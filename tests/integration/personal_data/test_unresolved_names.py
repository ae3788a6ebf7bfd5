"""Looking for `Secret` runs none of a project's code, and a name that may be `Secret` is never ignored."""

import compileall
import sys
import warnings
from importlib import import_module, invalidate_caches
from textwrap import dedent, indent
from uuid import uuid4

import pytest
from django.apps import apps

from django_backwave import Secret
from django_backwave.client.arguments.declared_classes import SECRET_MODULE, declares_secret
from django_backwave.exceptions import InvalidArguments, MissingEncryptionKey
from tests.integration.personal_data.support import MARKER, columns_with_marker, use_keys

pytestmark = [pytest.mark.django_db, pytest.mark.rest, pytest.mark.extra_on("postgres", "mysql")]


def handler_source(annotation, *, for_type_checkers="pass", header=""):
    return (
        "from __future__ import annotations\nfrom typing import *\nfrom django_backwave import job\n"
        f"{dedent(header)}\nif TYPE_CHECKING:\n{indent(dedent(for_type_checkers), '    ')}\n"
        f"@job\ndef handler(value: {annotation}): ...\n"
    )


@pytest.fixture
def define(write_module):
    return lambda *args, **kwargs: import_module(write_module(handler_source(*args, **kwargs)))


def test_model_defined_for_type_checkers_is_not_registered(define, settings):
    use_keys(settings)
    statements = """
        from django.contrib.auth.models import Group
        class GroupWithTotal(Group):
            total: int
            class Meta:
                app_label = "auth"
    """

    define("GroupWithTotal | None", for_type_checkers=statements).handler.enqueue(None)

    assert apps.all_models["auth"].pop("groupwithtotal", None) is None


@pytest.mark.parametrize(
    "statement",
    [
        "Row = calls.append(1)",
        "Row = NewType('Row', calls.append(1))",
        "@calls.append\nclass Row(TypedDict): ...",
        "class Row:\n    calls.append(1)",
    ],
)
def test_call_written_for_type_checkers_is_not_made(define, settings, statement):
    use_keys(settings)
    module = define("Row", for_type_checkers=statement, header="calls = []")

    module.handler.enqueue(1)

    assert module.calls == []


@pytest.mark.parametrize(
    "statement",
    [
        "class Row(TypedDict, total=False):\n    token: Secret",
        "class Base[T](TypedDict):\n    token: T\nclass Row(Base[Secret]): ...",
        "Row = TypedDict('Row', {'token': Secret})",
        "Row: TypeAlias = dict[str, NewType('Token', Secret)]",
        "type Row = dict[str, Annotated[Secret, range(3)]]",
        "class Row(dict[str, Secret]): ...",
    ],
)
def test_secret_in_a_type_defined_for_type_checkers_is_encrypted(define, statement):
    module = define("Row", for_type_checkers=f"from django_backwave import Secret\n{statement}")

    module.handler.enqueue({"token": MARKER})

    assert columns_with_marker() == set()


def test_annotation_with_a_long_chain_of_classes_can_be_enqueued(define, settings):
    use_keys(settings)
    classes = "".join(f"class Node{at}(TypedDict):\n    next: Node{at + 1} | None\n" for at in range(400))

    assert define("Node0", header=classes).handler.enqueue({"next": None}).args == [{"next": None}]


@pytest.mark.parametrize(
    ("statement", "annotation"),
    [
        ("from {}.aliases import Token", "Token"),
        ("from {} import Token", "Token"),
        ("from {} import aliases", "aliases.Token"),
        ("import {}.aliases as names", "names.Token"),
    ],
)
def test_alias_in_an_unimported_module_is_refused_without_keys(
    define, settings, tmp_path, monkeypatch, statement, annotation
):
    use_keys(settings)
    package = tmp_path / f"package_{uuid4().hex}"
    package.mkdir()
    (package / "__init__.py").write_text("from .aliases import Token")
    (package / "aliases.py").write_text("from django_backwave import Secret\nToken = Secret | None")
    module = define(annotation, for_type_checkers=statement.format(package.name))
    # As in a process in which nothing has imported the class.
    monkeypatch.setattr(
        "django_backwave.client.arguments.declared_classes.SECRET_MODULE", f"{SECRET_MODULE}_not_imported"
    )

    with pytest.raises(MissingEncryptionKey):
        module.handler.enqueue(MARKER)


def test_module_with_a_secret_class_of_its_own_is_not_imported_without_keys(define, write_module, settings):
    use_keys(settings)
    types = write_module("from django_backwave import job\nclass Secret(str): ...")

    result = define("Secret", for_type_checkers=f"from {types} import Secret").handler.enqueue("text")

    assert result.args == ["text"]
    assert types not in sys.modules


def assert_needs_wrapped_secret(handler):
    with pytest.raises(InvalidArguments, match="outside TYPE_CHECKING"):
        handler.enqueue(MARKER)
    handler.enqueue(Secret(MARKER))
    assert columns_with_marker() == set()


@pytest.mark.parametrize("annotation", ["Secret", "Secret | str", "django_backwave.Secret"])
def test_string_is_refused_if_the_import_of_secret_was_forgotten(define, annotation):
    assert_needs_wrapped_secret(define(annotation).handler)


def test_string_is_refused_if_an_imported_alias_quotes_secret(define, write_module):
    types = write_module("import typing\nfrom django_backwave import Secret\nPin = typing.Optional['Secret']")

    assert_needs_wrapped_secret(define("Pin", header=f"from {types} import Pin").handler)


def test_string_is_refused_if_the_module_with_the_alias_cannot_be_imported(define, write_module):
    types = write_module("import _typeshed\nfrom django_backwave import Secret as Token")

    assert_needs_wrapped_secret(define("Token", for_type_checkers=f"from {types} import Token").handler)


@pytest.mark.parametrize("annotation", ["Secret", "Token"])
def test_string_is_refused_if_the_source_file_is_missing(write_module, tmp_path, annotation):
    statement = "from django_backwave import Secret"
    name = write_module(handler_source(annotation, for_type_checkers=statement, header="type Token = Secret"))
    compileall.compile_file(tmp_path / f"{name}.py", legacy=True, quiet=1)
    (tmp_path / f"{name}.py").unlink()
    invalidate_caches()

    assert_needs_wrapped_secret(import_module(name).handler)


@pytest.mark.parametrize("action", ["always", "error"])
def test_source_with_an_invalid_escape_is_read_without_a_warning(define, action):
    statement = "from django_backwave import Secret as Token"
    with warnings.catch_warnings(action="ignore"):  # as silent as an import of compiled code
        module = define("Token", for_type_checkers=statement, header=rf"PATTERN = '\d {action}'")

    with warnings.catch_warnings(record=True, action=action, category=SyntaxWarning) as caught:
        module.handler.enqueue(MARKER)

    assert caught == []
    assert columns_with_marker() == set()


def test_annotation_that_raises_when_inspected_is_ignored_without_secrets(define, settings, monkeypatch):
    use_keys(settings)
    monkeypatch.delitem(sys.modules, SECRET_MODULE)
    header = "from django.utils.functional import SimpleLazyObject\nLazy = SimpleLazyObject(lambda: 1 / 0)"

    assert define("Lazy", header=header).handler.enqueue(1).args == [1]


@pytest.mark.parametrize(
    "annotation", ["lazy", "list[lazy.Frame]", "library.Deprecated", "Annotated[int, calls.append(1)]", "Row"]
)
def test_annotation_is_not_evaluated_without_secrets(define, settings, monkeypatch, annotation):
    use_keys(settings)
    monkeypatch.delitem(sys.modules, SECRET_MODULE)
    header = """
        from types import ModuleType
        from django.utils.functional import SimpleLazyObject
        calls = []
        lazy = SimpleLazyObject(lambda: calls.append(1))
        library = ModuleType("library")
        library.__getattr__ = calls.append
        class Row(TypedDict):
            frame: lazy.Frame
    """
    module = define(annotation, header=header)

    module.handler.enqueue(1)

    assert module.calls == []


@pytest.mark.parametrize("annotation", ["types.Row", "list['types.Row'] | None", "types.Rows", "types.Alias"])
def test_secret_for_type_checkers_in_another_module_is_found_without_keys(
    define, write_module, settings, monkeypatch, annotation
):
    use_keys(settings)
    header = "class Row(TypedDict):\n    token: Secret\nRows = Optional[list[Row]]\ntype Alias = Secret"
    statement = "from django_backwave import Secret"
    types = write_module(handler_source("int", for_type_checkers=statement, header=header))
    handler = define(annotation, header=f"import {types} as types").handler
    monkeypatch.setattr(
        "django_backwave.client.arguments.declared_classes.SECRET_MODULE", f"{SECRET_MODULE}_not_imported"
    )

    assert declares_secret[handler.func, handler.types]


def test_undefined_name_secret_means_nothing_without_keys(define, settings):
    use_keys(settings)

    assert define("Secret").handler.enqueue("text").args == ["text"]


def test_secret_class_of_a_package_that_is_not_installed_is_left_alone(define):
    module = define("Secret", for_type_checkers="from not_installed import Secret")

    assert module.handler.enqueue("text").args == ["text"]


@pytest.mark.parametrize("annotation", ["Secret | None", "Login", "Options", "Pair"])
def test_lazy_annotation_with_secret_for_type_checkers_is_encrypted(write_module, annotation):
    classes = """
        from dataclasses import dataclass
        @dataclass
        class Login:
            token: Secret
        class Options(TypedDict):
            token: NotRequired[Secret | None]
        class Pair(NamedTuple):
            token: Secret
    """
    statement = "from django_backwave import Secret"
    source = handler_source(annotation, for_type_checkers=statement, header=classes)
    if sys.version_info >= (3, 14):  # annotations are lazy without this import
        source = source.removeprefix("from __future__ import annotations")
    module = import_module(write_module(source))
    cls = getattr(module, annotation, None)

    module.handler.enqueue(cls(token=MARKER) if cls else MARKER)

    assert columns_with_marker() == set()


@pytest.fixture
def without_keys_or_secret(own_registry, settings, monkeypatch):  # after `own_registry`, which sets keys
    """Act as a process that has no keys, and in which nothing has imported the class."""
    use_keys(settings)
    monkeypatch.setattr(
        "django_backwave.client.arguments.declared_classes.SECRET_MODULE", f"{SECRET_MODULE}_not_imported"
    )


@pytest.mark.parametrize("has_keys", [True, False])
@pytest.mark.parametrize(
    ("header", "statement", "annotation"),
    [
        ("from django_backwave import *", "pass", "'Secret | None'"),
        ("from django_backwave import *", "from os import *", "Secret"),
        ("from {} import *", "pass", "Secret"),
        ("from {} import Token", "pass", "Token"),
        ("import {} as names", "pass", "names.Secret"),
        ("", "from {} import Secret", "Secret"),
    ],
)
def test_string_is_refused_if_secret_is_expected_from_a_star_import(
    define, write_module, request, has_keys, header, statement, annotation
):
    if not has_keys:
        request.getfixturevalue("without_keys_or_secret")
    names = write_module("from django_backwave import *\ntype Token = Secret")
    module = define(annotation, header=header.format(names), for_type_checkers=statement.format(names))

    with pytest.raises(InvalidArguments, match="may mean Secret"):
        module.handler.enqueue(MARKER)


@pytest.mark.usefixtures("without_keys_or_secret")
@pytest.mark.parametrize("statement", ["from {} import Secret", "from {} import *", "from missing import *"])
def test_own_secret_class_beside_a_star_import_is_left_alone(define, write_module, statement):
    types = write_module("from django_backwave import *\nclass Secret(str): ...")
    header = "from django_backwave import *"
    module = define("Secret", header=header, for_type_checkers=statement.format(types))

    assert module.handler.enqueue("text").args == ["text"]
    assert types not in sys.modules


@pytest.mark.usefixtures("without_keys_or_secret")
@pytest.mark.parametrize("statement", ["from django_backwave import Secret as Token", "from {} import Token"])
def test_lazily_exported_alias_is_refused_without_keys(define, write_module, tmp_path, statement):
    aliases = write_module("from django_backwave import Secret as Token")
    package = tmp_path / f"package_{uuid4().hex}"
    package.mkdir()
    source = f"""
        def __getattr__(name):
            if name != "Token":
                raise AttributeError(name)
            {statement.format(aliases)}
            return Token
    """
    (package / "__init__.py").write_text(dedent(source))

    with pytest.raises(MissingEncryptionKey):
        define("names.Token", header=f"import {package.name} as names").handler.enqueue(MARKER)
