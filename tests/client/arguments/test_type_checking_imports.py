"""A name that only type checkers import means what its own import says, and never a class of that name."""

import compileall
import sys
from importlib import import_module, invalidate_caches
from textwrap import dedent, indent
from uuid import uuid4

import pytest
from django.contrib.auth.models import User

from django_backwave.checks import add_on_declarations
from django_backwave.checks.annotations import check_names_of_models
from django_backwave.client import discovery, registry
from django_backwave.client.arguments.coercion import parse_parameter_annotations
from django_backwave.management.preload import preload_package
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.client.arguments.support import breaking_changes, manifest_text

pytestmark = pytest.mark.django_db

HANDLER = """
{future}
from typing import TYPE_CHECKING
from django_backwave import job
{header}
if TYPE_CHECKING:
{statements}
@job
def describe{type_parameters}(value: {annotation}):
    return type(value).__name__
"""


class Package:
    """A package on the path, whose module `jobs` has the handler `describe`."""

    def __init__(self, folder, future):
        self.name, self.folder, self._future = folder.name, folder, future
        folder.mkdir()
        self.write("__init__", "")

    def write(self, module, source):
        (self.folder / f"{module}.py").write_text(dedent(source))
        invalidate_caches()

    def write_handler(self, annotation, statements="pass", header="", type_parameters=""):
        statements = indent(dedent(statements.replace("PACKAGE", self.name)), "    ")
        source = HANDLER.format(
            future=self._future,
            header=header,
            statements=statements,
            annotation=annotation,
            type_parameters=type_parameters,
        )
        self.write("jobs", source)

    def define(self, *args, **kwargs):
        self.write_handler(*args, **kwargs)
        return import_module(f"{self.name}.jobs").describe

    def has_imported(self, module):
        return f"{self.name}.{module}" in sys.modules


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["lazy", "postponed"])
def package(request, tmp_path, monkeypatch):
    discovery.discover_once()
    monkeypatch.setattr(registry._registry, "_tasks", dict(registry._registry._tasks))
    monkeypatch.syspath_prepend(tmp_path)
    return Package(tmp_path / f"package_{uuid4().hex}", request.param)


def class_that_the_handler_gets(handler, value):
    handler.enqueue(value)
    [run] = run_jobs()
    return run.result.output


def check_ids(handler):
    return [each.id for each in check_names_of_models([handler])]


def test_alias_with_the_name_of_an_unrelated_model_gets_no_row(package):
    package.write("aliases", "from typing import Literal\nEntry = Literal[1, 2, 3]")
    handler = package.define("Entry", "from .aliases import Entry")
    Entry.objects.create(pk=2, key="unrelated")

    assert class_that_the_handler_gets(handler, 2) == "int"
    assert check_ids(handler) == []


@pytest.mark.parametrize(
    ("annotation", "statements"),
    [
        ("Entry", "from tests.app.models import Entry"),
        ("Account | None", "from tests.app.models import Entry as Account"),
        ("'Entry | None'", "from tests.app.models import Entry"),
        ("'Warning'", "from tests.app.models import Entry as Warning"),
        ("Entry", "from tests.app.models import *"),
        ("models.Entry", "from tests.app import models"),
        ("models.Entry", "import tests.app.models as models"),
        ("PACKAGE.exports.Entry", "import PACKAGE.exports"),
        ("Entry", "from .exports import Entry"),
        ("Entry", "from .exports_for_type_checkers import Entry"),
        ("MaybeEntry", "from .exports_for_type_checkers import MaybeEntry"),
        ("Entry", "try:\n    from gone import Entry\nexcept ImportError:\n    from .exports import Entry"),
    ],
)
def test_stored_primary_key_becomes_a_row_of_the_imported_model(package, annotation, statements):
    package.write("exports", "from tests.app.models import Entry")
    package.write(
        "exports_for_type_checkers",
        """
        from typing import TYPE_CHECKING
        if TYPE_CHECKING:
            from .exports import Entry
        type MaybeEntry = Entry | None
        """,
    )
    handler = package.define(annotation.replace("PACKAGE", package.name), statements)

    assert class_that_the_handler_gets(handler, Entry.objects.create(key="a").pk) == "Entry"
    assert check_ids(handler) == []


@pytest.mark.parametrize("annotation", ["Level", "aliases.Level", "Level | str", "Levels[str]"])
def test_quoted_name_in_an_imported_alias_belongs_to_the_aliases_module(package, annotation):
    package.write(
        "aliases",
        """
        from typing import Literal, Optional, TypeVar, Union
        Level = Optional["Entry"]
        Levels = Union["Entry", list[TypeVar("T")]]
        Entry = Literal[1, 2, 3]
        """,
    )
    statements = "from . import aliases\nfrom .aliases import Level, Levels"
    handler = package.define(annotation, statements, header="from tests.app.models import Entry")
    Entry.objects.create(pk=2, key="unrelated")

    assert class_that_the_handler_gets(handler, 2) == "int"


@pytest.mark.parametrize(
    ("bound", "expected"),
    [("Entry", "Entry"), ("'Entry'", "Entry"), ("Entry | int", "int"), ("(Entry, int)", "int")],
)
def test_whole_bound_of_a_type_parameter_counts(package, bound, expected):
    handler = package.define("T", "from tests.app.models import Entry", type_parameters=f"[T: {bound}]")

    assert class_that_the_handler_gets(handler, Entry.objects.create(key="a").pk) == expected


def test_typed_id_stays_a_number(package):
    handler = package.define(
        "Id[Entry]", "from tests.app.models import Entry", header="class Id[T](int): ..."
    )

    assert class_that_the_handler_gets(handler, Entry.objects.create(key="a").pk) == "int"


@pytest.mark.parametrize(
    ("statement", "expected"),
    [("from tests.app.models import Entry", "Entry"), ("from builtins import int as Entry", "int")],
)
def test_inherited_field_of_a_typed_dict_is_read_in_the_bases_module(package, statement, expected):
    package.write(
        "base",
        f"from typing import *\nif TYPE_CHECKING:\n    {statement}\nclass Base(TypedDict):\n    item: Entry",
    )
    header = "from .base import Base\nclass Form(Base):\n    note: str"
    handler = package.define("Form", "from tests.app.models import Account as Entry", header=header)

    [kind] = parse_parameter_annotations(handler)["value"].dict_value_shape("item").classes

    assert kind.__name__ == expected


def test_lazy_import_counts_as_an_import(package):
    package.write("exports", "from tests.app.models import Entry")
    handler = package.define("Entry", header="lazy from .exports import Entry")

    assert class_that_the_handler_gets(handler, Entry.objects.create(key="a").pk) == "Entry"


@pytest.mark.parametrize(
    ("definition", "value", "expected"),
    [
        ("Value = tuple[int, int]", [1, 2], "tuple"),
        ("type Value = bytes", "text", "bytes"),
        ("import enum\nclass Value(enum.StrEnum):\n    OPEN = 'open'", "open", "Value"),
    ],
)
def test_imported_type_converts_as_it_does_at_run_time(package, definition, value, expected):
    package.write("aliases", definition)

    assert (
        class_that_the_handler_gets(package.define("Value", "from .aliases import Value"), value) == expected
    )


def test_imported_dataclass_is_declared(package):
    package.write("classes", "from dataclasses import dataclass\n@dataclass\nclass Address:\n    city: str")
    handler = package.define("Address", "from .classes import Address")
    address = import_module(f"{package.name}.classes").Address("Graz")

    assert class_that_the_handler_gets(handler, address) == "Address"


def test_class_at_run_time_goes_before_an_imported_one_of_its_name(package):
    definition = "from dataclasses import dataclass\n@dataclass\nclass Address:\n    city: str"
    package.write("classes", definition)
    import_module(f"{package.name}.classes")
    handler = package.define("Address | classes.Address", "from . import classes", header=definition)
    address = import_module(f"{package.name}.jobs").Address("Graz")

    assert class_that_the_handler_gets(handler, address) == "Address"


def test_only_the_names_own_import_is_run(package):
    for name in ("needed", "unneeded"):
        package.write(name, "Count = int")
    handler = package.define("Count", "from .unneeded import Count as Other\nfrom .needed import Count")

    class_that_the_handler_gets(handler, 1)

    assert package.has_imported("needed")
    assert not package.has_imported("unneeded")
    assert not hasattr(import_module(f"{package.name}.jobs"), "Count")


def test_enqueue_of_plain_json_and_the_check_import_nothing(package):
    package.write("heavy", "Count = int")
    handler = package.define("list[Count]", "from .heavy import Count")

    handler.enqueue([1, 2])

    assert check_ids(handler) == []
    assert not package.has_imported("heavy")


def test_worker_runs_the_imports_at_its_start(package):
    package.write("heavy", "Count = int")
    package.define("Count", "from .heavy import Count")

    preload_package()

    assert package.has_imported("heavy")


def test_module_that_only_an_annotation_imports_starts_no_work(package):
    package.write(
        "retired",
        """
        from django_backwave import job, schedule
        from django_backwave.amqp import on_message
        Count = int
        @job
        def bill(): ...
        schedule(bill, "0 3 * * *", name="retired-billing")
        @on_message("retired-orders")
        def receive(message): ...
        """,
    )
    package.define("Count", "from .retired import Count")

    preload_package()

    assert import_module(f"{package.name}.retired").receive
    assert "retired-billing" not in add_on_declarations.modules_of_schedules()
    assert "retired-orders" not in add_on_declarations.declared_receivers()


def test_failing_import_is_tried_once_and_converts_nothing(package):
    package.write("__init__", "attempts = []")
    package.write("broken", "from . import attempts\nattempts.append(1)\nraise SystemExit")
    handler = package.define("Count", "from .broken import Count")

    assert class_that_the_handler_gets(handler, "text") == "str"
    parse_parameter_annotations(handler)

    assert import_module(package.name).attempts == [1]


def test_names_that_two_modules_import_from_each_other_stay_unknown(package):
    package.write("other", "if False:\n    from .jobs import Count")

    assert class_that_the_handler_gets(package.define("Count", "from .other import Count"), 1) == "int"


def test_enqueue_during_the_import_of_the_handlers_module_starts_no_cycle(package):
    package.write("views", "from .jobs import LAST_NAME\nValue = tuple[str]")
    package.write_handler("Value", "from .views import Value")
    with (package.folder / "jobs.py").open("a") as file:
        file.write("describe.enqueue(['text'])\nLAST_NAME = 1\n")

    import_module(f"{package.name}.jobs")

    assert not package.has_imported("views")
    assert [run.result.output for run in run_jobs()] == ["tuple"]


@pytest.mark.parametrize(
    ("annotation", "statements"),
    [
        ("Entry", "pass"),
        ("list[Entry] | None", "from only_stubs import Entry"),
        ("Entry", "Entry = get_model()"),
        ("Entry", "from typing import Any as Entry"),
        ("Entry", "from typing import SupportsInt as Entry"),
        ("User", "from django.contrib.auth.models import AbstractUser as User"),
    ],
)
def test_check_fails_if_the_name_of_a_model_leads_to_no_model(package, annotation, statements):
    [error] = check_names_of_models([package.define(annotation, statements)])

    assert error.id == "django_backwave.E019"
    assert error.is_serious()
    assert f"Import the class itself in {package.name}.jobs" in error.hint


@pytest.mark.parametrize(
    ("annotation", "statement", "header"),
    [
        ("Entry", "from tests.app.models import Entry", ""),
        ("Sequence[Entry]", "from collections.abc import Sequence", "from tests.app.models import Entry"),
        ("Sequence[tuple[int, int]]", "from collections.abc import Sequence", ""),
    ],
)
def test_check_fails_if_the_source_with_an_import_is_missing(package, annotation, statement, header):
    package.write_handler(annotation, statement, header)
    compileall.compile_file(package.folder / "jobs.py", legacy=True, quiet=1)
    (package.folder / "jobs.py").unlink()
    invalidate_caches()

    assert check_ids(import_module(f"{package.name}.jobs").describe) == ["django_backwave.E019"]


def test_check_accepts_an_imported_container_of_rows(package):
    header = "from tests.app.models import Entry"

    assert check_ids(package.define("Sequence[Entry]", "from collections.abc import Sequence", header)) == []


def test_check_accepts_an_unknown_name_that_no_model_has(package):
    assert check_ids(package.define("StrPath", "from _typeshed import StrPath")) == []


def test_swapped_user_model_stands_for_its_replacement(package, settings):
    account = Account.objects.create(cents=1)
    before = manifest_text(None, user=User)
    settings.AUTH_USER_MODEL = "app.Account"
    handler = package.define("User", "from django.contrib.auth.models import User")

    assert class_that_the_handler_gets(handler, account.pk) == "Account"
    assert breaking_changes(before, manifest_text(None, user=User)) == []
