"""The system checks: settings and handlers."""

from __future__ import annotations

import sys
import types
from datetime import timedelta

import pytest
from django.core.checks import run_checks
from django.utils import autoreload

from django_backwave import conf
from django_backwave.checks import check_handlers, check_settings
from django_backwave.checks.settings import RULES
from django_backwave.client import registry
from django_backwave.client.backend_lookup import DEFAULT_BACKEND
from django_backwave.client.jobs import BackWaveTask


@pytest.fixture
def make_module(monkeypatch, tmp_path):
    """Return a function that makes a module with a job; nothing of it outlives the test."""
    monkeypatch.setattr(registry._registry, "_tasks", {})
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)

    def make(name: str, source: str = "", job_name: str = "") -> types.ModuleType:
        code = f"@django_backwave.job(name={job_name or name!r})\ndef pay(): ...\n"
        path = tmp_path.joinpath(*name.split("."))
        path.parent.mkdir(exist_ok=True)
        path.with_suffix(".py").write_text(f"import django_backwave\n{source}\n{code}")
        return path

    yield make
    for name in set(sys.modules) - before:
        del sys.modules[name]


def test_defaults_pass():
    assert check_settings() == []


def test_every_setting_has_a_validation_rule_that_its_default_passes():
    """Every setting has a rule."""
    assert RULES.keys() == conf.DEFAULTS.keys() - {"RABBITMQ"}  # which has E009
    assert all(holds(conf.DEFAULTS[key]) for key, (holds, _) in RULES.items())


def test_run_checks_reports_no_unknown_keys_in_the_test_settings():
    ids = {message.id for message in run_checks()}

    assert "django_backwave.E001" not in ids


def test_unknown_keys_are_reported(settings):
    settings.BACKWAVE = {"MAX_PAYLOADS": 5}

    [error] = [message for message in run_checks() if message.id == "django_backwave.E001"]

    assert error.msg == "BACKWAVE has the unknown key 'MAX_PAYLOADS'."
    assert error.hint.startswith("The keys are: ALERT, ALLOW_SEPARATE_TRANSACTION, AROUND, ")


@pytest.mark.parametrize("value", [None, [], "MODULES"])
def test_the_setting_must_be_a_dict(settings, value):
    settings.BACKWAVE = value

    [error] = check_settings()

    assert (error.id, error.msg) == (
        "django_backwave.E002",
        f"BACKWAVE must be a dict of settings, got {type(value).__name__}.",
    )
    assert check_handlers() == []


@pytest.mark.parametrize(
    ("key", "value", "rule"),
    [
        ("DATABASE", "nowhere", "an alias of DATABASES, or None"),
        ("DATABASE", ["default"], "an alias of DATABASES, or None"),
        ("MODULES", "shop.receipts", "a list of module names"),
        ("MODULES", [""], "a list of module names"),
        ("ALLOW_SEPARATE_TRANSACTION", 1, "True or False"),
        ("MAX_PAYLOAD", 0, "a positive number of bytes"),
        ("MAX_OUTPUT", True, "a positive number of bytes"),
        ("LEASE", 0.5, "at least one second, or a timedelta"),
        ("LEASE", timedelta(milliseconds=5), "at least one second, or a timedelta"),
        ("POLL", 0, "a positive number of seconds or a timedelta"),
        ("POLL", "soon", "a positive number of seconds or a timedelta"),
        ("UNROUTABLE_GRACE", float("nan"), "a positive number of seconds or a timedelta"),
        ("UNROUTABLE_GRACE", None, "a positive number of seconds or a timedelta"),
        ("KEEP_DONE", timedelta(0), "a positive number of seconds, a timedelta, or None"),
        ("KEEP_DEAD", float("inf"), "a positive number of seconds, a timedelta, or None"),
    ],
)
def test_values_that_cannot_be_used_are_reported(settings, key, value, rule):
    settings.BACKWAVE = {key: value}

    [error] = check_settings()

    assert error.id == "django_backwave.E002"
    assert error.msg == f"BACKWAVE[{key!r}] must be {rule}, got {value!r}."
    assert error.hint == f"The default is {conf.DEFAULTS[key]!r}."


@pytest.mark.parametrize(
    "given",
    [
        {"DATABASE": "other", "MODULES": ("shop.receipts",)},
        {"LEASE": timedelta(minutes=1), "POLL": 0.1, "KEEP_DONE": None},
    ],
)
def test_values_that_can_be_used_pass(settings, given):
    settings.BACKWAVE = given

    assert check_settings() == []


def test_duplicate_names_are_reported(settings, make_module):
    settings.BACKWAVE = {"MODULES": ["one_x", "two_x"]}
    make_module("one_x", job_name="pay")
    make_module("two_x", job_name="pay")

    [error] = check_handlers()

    assert error.id == "django_backwave.E003"
    assert error.msg.startswith("Job name 'pay' is claimed by one_x.pay and by two_x.pay. Give one")


def test_a_module_that_fails_is_reported(settings, make_module):
    settings.BACKWAVE = {"MODULES": ["one_x"]}
    make_module("one_x", "1 / 0")

    [error] = check_handlers()

    assert error.id == "django_backwave.E004"
    assert error.msg == (
        "The module 'one_x', which may define jobs, failed while it was imported: "
        "ZeroDivisionError: division by zero"
    )


@pytest.mark.parametrize("mistake", ["def broken(", "django_backwave.job(no_such_option=1)(print)"])
def test_runserver_watches_the_modules_that_have_failed(settings, make_module, mistake):
    """That takes a private list of Django's, so this test is for each version of it."""
    settings.BACKWAVE = {"MODULES": ["one_x"]}
    files = make_module("one_x", "import two_x"), make_module("two_x", mistake)

    assert [error.id for error in check_handlers()] == ["django_backwave.E004"]

    assert {file.with_suffix(".py").resolve() for file in files} <= autoreload.iter_all_python_module_files()


def test_a_function_that_discovery_does_not_reach_is_reported(settings, make_module):
    """The hint is the very line to add."""
    make_module("views_x")
    __import__("views_x")

    [warning] = check_handlers()

    assert warning.id == "django_backwave.W001"
    assert warning.msg == (
        "No worker finds the job 'views_x': discovery does not import the module 'views_x'."
    )
    assert warning.hint == ("Move it to an app's jobs module, or set BACKWAVE = {\"MODULES\": ['views_x']}.")
    settings.BACKWAVE = {"MODULES": ["views_x"]}
    assert check_handlers() == []


IMPORTS = [
    "import shop_x.receipts",
    "from shop_x.receipts import pay as other",
    "from . import receipts",
    "from .receipts import *",
]
BY_NAME = "from importlib import import_module; import_module('shop_x.receipts')"


@pytest.mark.parametrize(
    ("line", "early"),
    [*((line, early) for line in IMPORTS for early in (True, False)), (BY_NAME, False)],
)
def test_job_imported_by_a_jobs_module_counts_as_discovered(settings, make_module, line, early):
    """Whoever imported it first, for checks run in no fixed order."""
    settings.BACKWAVE = {"MODULES": ["shop_x.jobs"]}
    make_module("shop_x.receipts")
    make_module("shop_x.jobs", line)
    if early:
        __import__("shop_x.receipts")

    assert check_handlers() == []


@pytest.mark.parametrize(
    ("source", "reached"),
    [
        ("from search_x.tasks import *", True),  # as wagtail.search.tasks does
        ("import search_x.signals", True),
        ("class Config:\n    def ready(self):\n        import search_x.signals", True),
        ("", False),
        ("def later():\n    import search_x.signals", False),
        ("import typing\nif typing.TYPE_CHECKING:\n    import search_x.signals", False),
    ],
)
def test_job_of_another_package_is_discovered_only_if_imported_at_startup(
    settings, make_module, source, reached
):
    settings.BACKWAVE = {"MODULES": ["cms_x.tasks"]}
    make_module("search_x.tasks").with_name("signals.py").write_text("from .tasks import pay")
    make_module("cms_x.tasks", source)
    __import__("search_x.signals")

    assert [message.id for message in check_handlers()] == ([] if reached else ["django_backwave.W001"])


def test_job_imported_only_under_type_checking_gives_w001(settings, make_module):
    settings.BACKWAVE = {"MODULES": ["shop_x.jobs"]}
    make_module("shop_x.views")
    make_module("shop_x.jobs", "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from . import views")
    __import__("shop_x.views")

    assert [message.id for message in check_handlers()] == ["django_backwave.W001"]


def test_job_in_a_submodule_that_its_package_does_not_import_gives_w001(settings, make_module):
    """An empty `__init__` of a package of jobs imports nothing."""
    settings.BACKWAVE = {"MODULES": ["shop_x"]}
    make_module("shop_x.mail")
    __import__("shop_x.mail")

    assert [message.id for message in check_handlers()] == ["django_backwave.W001"]


def test_job_defined_only_in_the_urlconf_gives_w001(settings, make_module):
    settings.ROOT_URLCONF = "urls_x"
    make_module("urls_x", "urlpatterns = []")

    assert [message.id for message in check_handlers()] == ["django_backwave.W001"]


def test_a_broken_url_configuration_is_left_to_django(settings, make_module):
    settings.ROOT_URLCONF = "urls_x"
    make_module("urls_x", "1 / 0")

    assert check_handlers() == []


def test_job_in_a_module_without_source_gives_w001(settings, make_module):
    """Somebody may define a job in the shell."""
    exec(  # noqa: S102
        "def pay(): ...", namespace := {"__name__": "shell_x"}
    )
    registry.register(
        BackWaveTask.unchecked(func=namespace["pay"], job_name="shell", backend=DEFAULT_BACKEND)
    )

    assert [message.id for message in check_handlers()] == ["django_backwave.W001"]


@pytest.mark.parametrize("key", ["KEEP_DONE", "KEEP_DEAD"])
def test_retention_under_an_hour_gives_w008_unless_it_is_a_timedelta(settings, key):
    settings.BACKWAVE = {key: 7}
    [message] = check_settings()
    assert message.id == "django_backwave.W008"
    assert message.is_serious()
    assert "timedelta(days=7)" in message.hint

    for meant in (3600, timedelta(minutes=7)):
        settings.BACKWAVE = {key: meant}
        assert check_settings() == []
