"""Looking for `Secret` runs only a name's own import, and ignores no name that may be `Secret`."""

import compileall
import json
import sys
from importlib import import_module, invalidate_caches
from textwrap import dedent, indent

import pytest
from django.apps import apps
from django.core import checks
from django.core.management import CommandError, call_command

from django_backwave import Secret, enqueue_many, schedules
from django_backwave.checks import check_handlers
from django_backwave.client.arguments import secret_search
from django_backwave.client.arguments.secret_search import SECRET_MODULE, SecretSearch, declares_secret
from django_backwave.exceptions import InvalidArguments, InvalidSchedule, MissingEncryptionKey
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, OLD_KEY, columns_with_marker, use_keys

pytestmark = pytest.mark.django_db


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
@pytest.mark.parametrize("has_keys", [True, False])
def test_text_for_a_type_defined_for_type_checkers_is_refused(define, settings, statement, has_keys):
    if not has_keys:
        use_keys(settings)
    module = define("Row", for_type_checkers=f"from django_backwave import Secret\n{statement}")

    with pytest.raises(InvalidArguments, match="define or import Row outside TYPE_CHECKING"):
        module.handler.enqueue({"token": MARKER})


def test_annotation_with_a_long_chain_of_classes_can_be_enqueued(define, settings):
    use_keys(settings)
    classes = "".join(f"class Node{at}(TypedDict):\n    next: Node{at + 1} | None\n" for at in range(400))

    assert define("Node0", header=classes).handler.enqueue({"next": None}).args == [{"next": None}]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        ("Token", MARKER),
        ("Token | None", MARKER.encode()),
        ("Token | str", MARKER),
        ("aliases.Token", MARKER),
        ("list[Token]", [MARKER]),
        ("list[Token]", MARKER),
        ("Sequence[Token]", MARKER),
        ("Options", {"tokens": [MARKER]}),
        ("Vault[Token]", [MARKER]),
    ],
)
def test_text_for_any_missing_name_is_refused_only_with_keys(define, settings, annotation, value):
    with pytest.raises(InvalidArguments, match="outside TYPE_CHECKING"):
        define(annotation).handler.enqueue(value)

    use_keys(settings)
    assert define(annotation).handler.enqueue(value).args


CLASSES = """
    from dataclasses import dataclass
    from decimal import Decimal
    from enum import StrEnum
    from django_backwave import Secret
    from tests.app.models import Account
    del Sequence, Literal, Mapping
    class Status(StrEnum):
        OPEN = "open"
    @dataclass
    class Login:
        user: str
        password: Secret
"""


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        ("Sequence[str]", "['text']"),
        ("Vault[str]", "['text']"),
        ("Literal['text']", "'text'"),
        ("Order", "Account.objects.create(cents=1)"),
        ("Sequence[Order] | None", "[Account.objects.create(cents=1)]"),
        ("Mapping[OrderId, str]", "{'key': 'text'}"),
        ("tuple[Price, str]", "(Decimal(1), 'text')"),
        ("Stage", "Status.OPEN"),
        ("Credentials | Login", "Login('ana', MARKER)"),
        ("Mapping[str, Sequence[Secret]]", "{'tokens': [MARKER]}"),
    ],
)
def test_value_that_cannot_be_an_unencrypted_secret_passes_a_missing_name(define, annotation, value):
    module = define(annotation, header=CLASSES, for_type_checkers="from only_stubs import Vault")

    module.handler.enqueue(eval(value, {**vars(module), "MARKER": MARKER}))  # noqa: S307

    assert [run.outcome for run in run_jobs()] == ["succeeded"]
    assert columns_with_marker() == set()


def test_module_that_only_type_checkers_import_stays_unimported(define, write_module):
    types = write_module("class Row: ...")

    define("Row", for_type_checkers=f"from {types} import Row").handler.enqueue(1)

    assert types not in sys.modules


ALIASES_OF_SECRET = [
    ("Token = Secret", "Token", MARKER),
    ("type Token = Secret | None", "list[Token]", [MARKER]),
    ("Token = NewType('Token', Secret)", "Token | int", MARKER),
    ("type Token[Key] = dict[Key, Secret]", "Token[str]", {"key": MARKER}),
    ("Token = list['Pin']\nPin = Secret", "Token", [MARKER]),
    ("class Token(TypedDict):\n    value: Secret", "Token", {"value": MARKER}),
]


@pytest.fixture(params=["for type checkers", "lazy"])
def define_with_imported_alias(request, define, write_module):
    def define_with(definition, annotation):
        aliases = write_module(f"from typing import *\nfrom django_backwave import Secret\n{definition}")
        statement = f"from {aliases} import Token"
        if request.param == "lazy":
            return define(annotation, header=f"lazy {statement}").handler
        return define(annotation, for_type_checkers=statement).handler

    return define_with


@pytest.mark.parametrize(("definition", "annotation", "value"), ALIASES_OF_SECRET)
def test_imported_alias_of_secret_is_encrypted(define_with_imported_alias, definition, annotation, value):
    define_with_imported_alias(definition, annotation).enqueue(value)

    assert [run.outcome for run in run_jobs()] == ["succeeded"]
    assert columns_with_marker() == set()


@pytest.mark.parametrize(("definition", "annotation", "value"), ALIASES_OF_SECRET)
def test_process_without_keys_refuses_text_for_an_imported_alias_of_secret(
    define_with_imported_alias, settings, definition, annotation, value
):
    use_keys(settings)
    handler = define_with_imported_alias(definition, annotation)

    with pytest.raises(MissingEncryptionKey):
        handler.enqueue(value)
    with pytest.raises(MissingEncryptionKey):
        enqueue_many(handler, [((value,), {})])
    with pytest.raises((MissingEncryptionKey, InvalidSchedule), match="ENCRYPTION_KEYS"):
        schedules.put("daily", handler, "0 3 * * *", args=[value])

    assert columns_with_marker() == set()


def test_process_without_keys_refuses_an_imported_alias_of_secret_in_a_field(define, write_module, settings):
    use_keys(settings)
    aliases = write_module("from django_backwave import Secret as Token")
    header = "from dataclasses import dataclass\n@dataclass\nclass Login:\n    token: Token"
    module = define(
        "Any", header=f"{header}\njob = job(types=[Login])", for_type_checkers=f"from {aliases} import Token"
    )

    with pytest.raises(MissingEncryptionKey):
        module.handler.enqueue(module.Login(MARKER))


@pytest.mark.parametrize("has_keys", [True, False])
def test_text_imports_only_the_names_of_its_own_parameter(define, write_module, settings, has_keys):
    if not has_keys:
        use_keys(settings)
    months, frames = write_module("Month = str"), write_module("class Frame: ...")
    statements = f"from {months} import Month\nfrom {frames} import Frame"
    handler = define("str, month: Month | None, frame: Frame", for_type_checkers=statements).handler

    handler.enqueue("text", None, [1])
    assert months not in sys.modules
    handler.enqueue("text", month="2027-03", frame=[1])

    assert months in sys.modules
    assert frames not in sys.modules


@pytest.mark.parametrize("annotation", ["UUID | str", "Sequence[UUID | str] | str", "Order | str"])
def test_text_passes_a_union_with_a_class_that_type_checkers_import(define, annotation):
    statements = "from uuid import UUID\nfrom tests.app.models import Entry as Order"
    handler = define(annotation, for_type_checkers=statements).handler

    assert handler.enqueue("text").args == ["text"]
    assert [each for each in check_handlers() if handler.job_name in each.msg and "W052" in each.id] == []


@pytest.mark.parametrize(("bound", "value"), [("Strings[Secret]", [MARKER]), ("(UUID, Secret)", MARKER)])
def test_secret_in_the_bound_of_a_type_parameter_is_encrypted(write_module, bound, value):
    statements = "from collections.abc import Sequence as Strings\nfrom uuid import UUID"
    source = handler_source("T", for_type_checkers=statements, header="from django_backwave import Secret")

    import_module(write_module(source.replace("handler(", f"handler[T: {bound}]("))).handler.enqueue(value)

    assert columns_with_marker() == set()


@pytest.mark.parametrize("has_keys", [True, False])
@pytest.mark.parametrize("is_imported", [True, False])
def test_text_for_a_generic_alias_that_is_defined_beside_secret_is_refused(
    define, write_module, settings, has_keys, is_imported
):
    if not has_keys:
        use_keys(settings)
    statements = "from django_backwave import Secret\ntype Vault[Key] = dict[Key, Secret]"
    if is_imported:
        statements = f"from {write_module(handler_source('int', for_type_checkers=statements))} import Vault"

    with pytest.raises(InvalidArguments, match="define or import Vault"):
        define("Vault[str]", for_type_checkers=statements).handler.enqueue({"key": MARKER})


@pytest.mark.parametrize("has_keys", [True, False])
def test_text_for_an_alias_that_another_module_defines_beside_secret_is_refused(
    define, write_module, settings, has_keys
):
    if not has_keys:
        use_keys(settings)
    statements = "from django_backwave import Secret\ntype Vault[Key] = dict[Key, Secret]"
    header = f"import {write_module(handler_source('int', for_type_checkers=statements))} as aliases"

    with pytest.raises(InvalidArguments, match=r"define or import aliases\.Vault"):
        define("aliases.Vault[str]", header=header).handler.enqueue({"key": MARKER})


@pytest.mark.parametrize(
    ("export", "header"),
    [("from {} import Tokens", ""), ("from {} import *", "from django_backwave import Secret as Token")],
)
def test_quoted_alias_of_secret_is_found_through_a_module_that_exports_it(
    define, write_module, settings, export, header
):
    use_keys(settings)
    aliases = write_module(
        "from django_backwave import Secret as Token\nTokens = list['Token']\n__all__ = ['Tokens']"
    )
    statement = f"import {write_module(export.format(aliases))} as exports"

    with pytest.raises(MissingEncryptionKey):
        define("exports.Tokens", for_type_checkers=statement, header=header).handler.enqueue([MARKER])


def test_process_without_keys_takes_text_for_a_failing_import_beside_secret(define, settings):
    use_keys(settings)
    statements = "from _typeshed import StrPath\nfrom django_backwave import Secret"

    assert define("StrPath", for_type_checkers=statements).handler.enqueue("text").args == ["text"]


def test_check_refuses_a_plain_task_with_an_imported_alias_of_secret(write_module, settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    statement = f"from {write_module('from django_backwave import Secret as Token')} import Token"
    header = "from django.tasks import task as job"
    name = write_module(handler_source("Token", header=header, for_type_checkers=statement))
    import_module(name).handler.enqueue(None)

    [error] = [each for each in check_handlers() if name in each.msg and "E017" in each.id]

    assert "a plain @task takes only JSON" in error.msg


def test_plain_task_takes_text_for_a_missing_name(write_module, settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    source = handler_source("Token", header="from django.tasks import task as job")

    assert import_module(write_module(source)).handler.enqueue("text").args == ["text"]


@pytest.mark.parametrize("has_keys", [True, False])
def test_plain_task_refuses_text_only_for_the_name_secret(write_module, settings, has_keys):
    if not has_keys:
        use_keys(settings)
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    source = handler_source("Secret | None, note: Note", header="from django.tasks import task as job")
    handler = import_module(write_module(source)).handler

    with pytest.raises(InvalidArguments, match="outside TYPE_CHECKING"):
        handler.enqueue(MARKER, "text")
    assert handler.enqueue(None, "text").args == [None, "text"]


DECORATED = """
    from functools import wraps
    from django_backwave import Secret, job as plain_job
    def job(function):
        return plain_job(wraps(function)(lambda *args, **kwargs: function(*args, **kwargs)))
"""


def test_decorated_handler_takes_text_beside_a_missing_name_of_a_row_or_a_date(define):
    optional = "at: datetime | None = None, voucher: Voucher | None = None"
    imports = "from datetime import datetime\nfrom tests.app.models import Voucher"
    plain, secret = (
        define(f"{each}, {optional}", header=DECORATED, for_type_checkers=imports).handler
        for each in ("str", "Secret")
    )

    assert plain.enqueue("text").args == ["text"]
    secret.enqueue(MARKER)
    assert columns_with_marker() == set()
    with pytest.raises(InvalidArguments, match="Pass the arguments by name"):
        define("str, pin: Pin | None = None", header=DECORATED).handler.enqueue(MARKER)


def test_check_warns_of_a_missing_name_in_the_class_of_a_steps_result(define):
    header = """
        from dataclasses import dataclass
        @dataclass
        class Receipt:
            number: ReceiptNumber
        job = job(types=[Receipt])
    """
    name = define("int", header=header).handler.job_name

    [warning] = [each for each in check_handlers() if each.id.endswith("W052") and name in each.msg]

    assert "A field of Receipt" in warning.msg
    assert "has ReceiptNumber" in warning.msg


def test_job_and_schedule_that_are_stored_already_still_run(define, settings):
    use_keys(settings)
    handler = define("Token").handler
    handler.enqueue("text")
    schedules.put("daily", handler, "0 3 * * *", args=["text"])
    use_keys(settings, OLD_KEY)
    declares_secret.clear()  # as in a new process
    secret_search._annotations_by_owner.clear()

    schedules.run_now("daily")

    assert [run.outcome for run in run_jobs()] == ["succeeded"] * 2
    with pytest.raises(InvalidSchedule, match="outside TYPE_CHECKING"):
        schedules.put("other", handler, "0 3 * * *", args=["text"])


@pytest.mark.parametrize(
    ("annotation", "has_keys", "is_reported"),
    [
        ("Token", True, True),
        ("list[aliases.Token] | None", True, True),
        ("Token", False, False),
        ("Secret", False, True),
        ("Sequence[str]", True, False),
        ("Voucher", True, False),
        ("UUID", True, False),
        ("Decimal | str", True, True),
    ],
)
def test_check_warns_of_a_missing_name_that_would_refuse_text(
    define, settings, annotation, has_keys, is_reported
):
    if not has_keys:
        use_keys(settings)
    imports = "from uuid import UUID\nfrom tests.app.models import Voucher"
    name = define(annotation, header="del Sequence", for_type_checkers=imports).handler.job_name

    found = [
        (each.id, each.level) for each in check_handlers() if each.id.endswith("W052") and name in each.msg
    ]

    assert found == [("django_backwave.W052", checks.WARNING)] * is_reported


@pytest.mark.parametrize(
    ("annotation", "committed"), [("Token | None", "encrypted Secret"), ("Login", "Login")]
)
def test_manifest_that_knew_the_missing_name_passes_its_check(define, tmp_path, annotation, committed):
    name, file = define(annotation).handler.job_name, tmp_path / "jobs.json"
    call_command("backwave_manifest", "--write", file)
    manifest = json.loads(file.read_text())
    manifest["jobs"][name]["takes"] = {"value": [committed]}
    file.write_text(json.dumps(manifest))

    call_command("backwave_manifest", "--check", file)

    manifest["jobs"][name]["takes"] = {"value": ["row of app.Account"]}
    file.write_text(json.dumps(manifest))
    with pytest.raises(CommandError, match="that this code breaks"):
        call_command("backwave_manifest", "--check", file)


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
    define, write_module, settings, annotation
):
    use_keys(settings)
    header = "class Row(TypedDict):\n    token: Secret\nRows = Optional[list[Row]]\ntype Alias = Secret"
    statement = "from django_backwave import Secret"
    types = write_module(handler_source("int", for_type_checkers=statement, header=header))
    handler = define(annotation, header=f"import {types} as types").handler

    assert declares_secret[handler.func, handler.types] is SecretSearch.FOUND


@pytest.mark.parametrize("annotation", ["Secret | None", "Login", "Options", "Pair"])
def test_lazy_annotation_with_secret_for_type_checkers_encrypts_text(write_module, annotation):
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
    source = source.removeprefix("from __future__ import annotations")  # they are lazy without it
    module = import_module(write_module(source))
    cls = getattr(module, annotation, None)

    module.handler.enqueue(cls(token=MARKER) if cls else MARKER)

    assert columns_with_marker() == set()


@pytest.mark.parametrize("annotation", ["Secret | None", "django_backwave.Secret", "list[Token]"])
def test_name_secret_refuses_text_in_a_process_without_keys(define, settings, annotation):
    use_keys(settings)

    with pytest.raises(InvalidArguments, match="may mean Secret"):
        define(annotation, header="type Token = Secret").handler.enqueue(MARKER)
