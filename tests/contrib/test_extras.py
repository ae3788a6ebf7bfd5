"""An integration refuses a library that is older than its extra requires, and nothing else minds one."""

import runpy
import sys
import tomllib
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path

import pytest
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from django_backwave.base import extras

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

    extras.require("sentry")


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

    with pytest.raises(ImproperlyConfigured, match=r"but 1\.3\.2 is installed"):
        extras.require("rabbitmq")

    assert "pika" not in sys.modules


def test_missing_library_is_left_to_the_other_checks(monkeypatch):
    monkeypatch.setitem(extras.LIBRARIES, "rabbitmq", extras.Library("not-installed", "1"))

    extras.require("rabbitmq")


@pytest.mark.parametrize(
    ("extra", "module"),
    [
        ("opentelemetry", "contrib.opentelemetry"),
        ("prometheus", "contrib.prometheus"),
        ("sentry", "contrib.sentry"),
    ],
)
def test_integration_cannot_be_imported_with_an_old_library(install, extra, module):
    install(extra, "0.20.0")

    with pytest.raises(ImproperlyConfigured, match=r"but 0\.20\.0 is installed"):
        run_module_again(module)


@pytest.mark.parametrize("module", ["contrib.celery", "contrib.celery.cli"])
def test_command_line_of_an_old_celery_can_load_the_plugin(install, module):
    install("celery", "5.5.3")

    run_module_again(module)


@pytest.mark.parametrize(
    ("extra", "configured"),
    [
        ("celery", {"CELERY_APP": "never_imported"}),
        ("opentelemetry", {"AROUND": ["django_backwave.contrib.opentelemetry.around"]}),
        ("encryption", {"ENCRYPTION_KEYS": ["never used"]}),
        ("opentelemetry", {"ON_ENQUEUE": ["django_backwave.contrib.opentelemetry.on_enqueue"]}),
        ("rabbitmq", {"RABBITMQ": {}}),
        *(("sentry", each) for each in SENTRY_HOOKS),
    ],
)
def test_startup_fails_if_the_settings_use_an_old_library(install, settings, extra, configured):
    install(extra, "1.0.0")
    settings.BACKWAVE = configured

    with pytest.raises(ImproperlyConfigured, match=r"but 1\.0\.0 is installed"):
        apps.get_app_config("django_backwave").ready()


@pytest.mark.parametrize("configured", [{}, {"AROUND": None, "ON_ENQUEUE": 7, "RABBITMQ": None}, "no dict"])
def test_old_libraries_are_accepted_if_the_settings_do_not_use_them(install, settings, configured):
    for extra in extras.LIBRARIES:
        install(extra, "0.1.0")
    settings.BACKWAVE = configured

    extras.require_at_startup()
