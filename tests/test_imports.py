"""What a project imports of the package before it uses it. Each process pays for that at its start."""

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import django_backwave
from django_backwave.admin import jobs, later, operations

pytestmark = pytest.mark.rest

PROJECT = """
import sys, types
import django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")),
        "django_backwave",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {"BACKEND": "django_backwave.BackWaveBackend"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
    ROOT_URLCONF="urls",
)
django.setup()

from django.contrib import admin
from django.core.checks import run_checks
from django.urls import path, reverse

sys.modules["urls"] = types.ModuleType("urls")
sys.modules["urls"].urlpatterns = [path("admin/", admin.site.urls)]
reverse("admin:django_backwave_job_changelist")
print(*sys.modules)
assert "django_backwave.W003" in {message.id for message in run_checks()}
print(*sys.modules)
"""

NEVER = (
    "admin.display",
    "amqp.receivers",
    "contrib",
    "core.protocol",
    "features",
    "management",
    "monitoring",
    "operations",
    "store.engines",
    "worker",
)
ONLY_FOR_CHECKS = ("alerts", "amqp", "checks.handlers", "client")


def test_the_start_the_urlconf_and_the_checks_import_only_what_they_need() -> None:
    root = Path(django_backwave.__file__).parents[1]
    lines = subprocess.check_output([sys.executable, "-c", PROJECT], cwd=root, text=True).splitlines()
    started, checked = ({name.partition("django_backwave.")[2] for name in line.split()} for line in lines)

    assert "admin.jobs" in started
    assert started & {*NEVER, *ONLY_FOR_CHECKS} == set()
    assert checked & {*NEVER, *ONLY_FOR_CHECKS} == set(ONLY_FOR_CHECKS)


def test_each_stand_in_loads_the_module_that_type_checkers_see() -> None:
    tree = ast.parse(Path(later.__file__).read_text())
    seen = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node not in tree.body
        for alias in node.names
    }

    assert {name: getattr(later, name)._path for name in seen} == seen
    assert later._HOMES.keys() <= seen.keys()
    assert later.display.when is import_module(seen["display"]).when


def test_each_operation_has_an_address() -> None:
    assert tuple(operations.BY_VERB) == jobs.VERBS
