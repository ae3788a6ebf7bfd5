"""An integration refuses a library that is older than its extra requires, and nothing else minds one."""

import runpy
import sys
import tomllib
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path

import pytest
from django.apps import apps
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured

from django_backwave.base import extras
from django_backwave.checks import check_extras
from django_backwave.contrib.celery import project

SENTRY_HOOKS = [
    {"AROUND": ["django_backwave.contrib.sentry.around"]},
    {"ON_ENQUEUE": ["django_backwave.contrib.sentry.on_enqueue"]},
]


@pytest.fixture
def install(monkeypatch, tmp_path):
    """Return a function that makes an extra's library look like another version."""

    def install(extra, version):
        library = extras.LIBRARIES[extra]
        if library.version_attribute:
            monkeypatch.setattr(library.version_attribute, version)
        folder = tmp_path / f"{library.distribution.replace('-', '_')}-{version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Name: {library.distribution}\nVersion: {version}\n")
        monkeypatch.syspath_prepend(tmp_path)

    return install


def run_module_again(name):
    return runpy.run_path(find_spec(f"django_backwave.{name}").origin)


def version_errors():
    return [each for each in run_checks() if each.id == "django_backwave.E020"]


def test_minimum_versions_equal_those_of_the_extras():
    pyproject = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    declared = pyproject["project"]["optional-dependencies"]
    without_integration = {"postgres", "mysql", "test", "docs", "dist", "dev"}

    assert {extra: declared[extra] for extra in declared.keys() - without_integration} == {
        extra: [f"{each.distribution}>={each.minimum}"] for extra, each in extras.LIBRARIES.items()
    }


@pytest.mark.parametrize("extra", [name for name, each in extras.LIBRARIES.items() if each.version_attribute])
def test_version_attribute_equals_the_version_in_the_metadata(extra):
    library = extras.LIBRARIES[extra]
    module, _, attribute = library.version_attribute.rpartition(".")

    assert getattr(import_module(module), attribute) == metadata.version(library.distribution)


@pytest.mark.parametrize("version", ["3", "3.0.0", "3.0.0.post1", "3.0.0+vendor", "3.0.1rc1", "10.0.0"])
def test_minimum_and_newer_versions_are_accepted(install, version):
    install("sentry", version)

    assert extras.find_version_problem("sentry") is None


@pytest.mark.parametrize("version", ["1.45.1", "2.100.0", "3.0.0a7", "3.0.0rc1", "3.0.0.dev0", "unknown"])
def test_older_version_is_refused_with_both_versions_and_the_remedy(install, version):
    install("sentry", version)

    with pytest.raises(ImproperlyConfigured) as caught:
        extras.require("sentry")

    assert str(caught.value) == (
        f"django-backwave needs sentry-sdk 3.0 or newer, but {version} is installed. "
        'Upgrade it: pip install "sentry-sdk>=3.0"'
    )


def test_library_that_is_not_loaded_is_judged_without_an_import(install, monkeypatch):
    install("rabbitmq", "1.3.2")
    monkeypatch.delitem(sys.modules, "pika")

    assert extras.find_version_problem("rabbitmq")
    assert "pika" not in sys.modules


def test_missing_library_is_left_to_the_other_checks(monkeypatch):
    monkeypatch.setitem(extras.LIBRARIES, "rabbitmq", extras.Library("not-installed", "1"))

    assert extras.find_version_problem("rabbitmq") is None


@pytest.mark.parametrize(
    ("extra", "module"),
    [
        ("opentelemetry", "contrib.opentelemetry"),
        ("prometheus", "contrib.prometheus"),
        ("rabbitmq", "amqp.rabbit.connection"),
        ("sentry", "contrib.sentry"),
    ],
)
def test_integration_cannot_be_imported_with_an_old_library(install, extra, module):
    install(extra, "0.20.0")

    with pytest.raises(ImproperlyConfigured, match=r"but 0\.20\.0 is installed"):
        run_module_again(module)


def test_old_cryptography_is_a_problem_of_the_configuration(install):
    install("encryption", "46.0.7")

    message, _ = run_module_again("base.encryption")["find_configuration_problem"]()

    assert "but 46.0.7 is installed" in message


def test_celery_app_is_not_loaded_with_an_old_celery(install, settings):
    install("celery", "5.6.3")
    settings.BACKWAVE = {"CELERY_APP": "never_imported"}

    with pytest.raises(ImproperlyConfigured, match=r"but 5\.6\.3 is installed"):
        project.app()


@pytest.mark.parametrize("module", ["contrib.celery", "contrib.celery.cli"])
def test_command_line_of_an_old_celery_can_load_the_plugin(install, module):
    install("celery", "5.5.3")

    run_module_again(module)


@pytest.mark.parametrize(
    ("extra", "configured"),
    [
        ("celery", {"CELERY_APP": "never_imported"}),
        ("opentelemetry", {"AROUND": ["django_backwave.contrib.opentelemetry.around"]}),
        ("rabbitmq", {"RABBITMQ": {"HOST": "localhost"}}),
        *(("sentry", each) for each in SENTRY_HOOKS),
    ],
)
def test_check_fails_if_the_settings_use_an_old_library(install, settings, extra, configured):
    install(extra, "1.0.0")
    settings.BACKWAVE = configured

    [error] = version_errors()

    assert error.is_serious()
    assert (error.msg, error.hint) == extras.find_version_problem(extra)


@pytest.mark.parametrize(
    ("extra", "configured"),
    [("celery", {"CELERY_APP": "never_imported"}), *(("sentry", each) for each in SENTRY_HOOKS)],
)
def test_startup_fails_if_the_settings_use_an_old_celery_or_sentry(install, settings, extra, configured):
    install(extra, "2.0.0")
    settings.BACKWAVE = configured

    with pytest.raises(ImproperlyConfigured, match=r"but 2\.0\.0 is installed"):
        apps.get_app_config("django_backwave").ready()


@pytest.mark.parametrize("configured", [{}, {"AROUND": None, "ON_ENQUEUE": 7, "RABBITMQ": None}, "no dict"])
def test_old_libraries_are_accepted_if_the_settings_do_not_use_them(install, settings, configured):
    for extra in extras.LIBRARIES:
        install(extra, "0.1.0")
    settings.BACKWAVE = configured

    extras.require_at_startup()

    assert check_extras() == []
