"""Every name that a lazy module lists can be fetched, as freezegun does, also without the app."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import django_backwave

ROOT = Path(django_backwave.__file__).parents[1]

LAZY_MODULES = sorted(
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for path in (ROOT / "django_backwave").rglob("*.py")
    if "\ndef __dir__(" in path.read_text()
)

SETUP = "import django.conf; django.conf.settings.configure(INSTALLED_APPS={}); django.setup()"
PROJECTS = {
    "no settings": "",
    "without the app": SETUP.format([]),
    "with the app": SETUP.format(["django_backwave"]),
}

FETCH_EVERY_NAME = """
import importlib, sys

for name in sys.argv[1:]:
    module = importlib.import_module(name)
    for attribute in dir(module):
        getattr(module, attribute)
"""


@pytest.mark.slow
@pytest.mark.parametrize("project", PROJECTS)
def test_every_listed_name_can_be_fetched(project):
    assert "django_backwave.amqp" in LAZY_MODULES
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    command = [sys.executable, "-c", PROJECTS[project] + FETCH_EVERY_NAME, *LAZY_MODULES]

    process = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize("name", LAZY_MODULES)
def test_a_project_with_the_app_sees_every_public_name(name, monkeypatch):
    module = import_module(name)
    for public in module.__all__:
        monkeypatch.delitem(vars(module), public, raising=False)

    assert set(module.__all__) <= set(dir(module))
