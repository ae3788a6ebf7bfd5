"""Handlers that exist for one test only, because the system checks of other tests would report them."""

import sys
from importlib import import_module, invalidate_caches
from textwrap import dedent
from uuid import uuid4

import pytest

from django_backwave.client import discovery, registry
from tests.integration.personal_data.support import OLD_KEY, use_keys


@pytest.fixture
def own_registry(monkeypatch, settings):
    discovery.discover_once()
    monkeypatch.setattr(registry._registry, "_tasks", dict(registry._registry._tasks))
    use_keys(settings, OLD_KEY)
    settings.BACKWAVE |= {"LOGS": "all"}


@pytest.fixture
def jobs(own_registry):
    """The module with the handlers."""
    yield import_module("tests.integration.personal_data.handlers")
    del sys.modules["tests.integration.personal_data.handlers"]


@pytest.fixture
def write_module(own_registry, tmp_path, monkeypatch):
    """A function that writes source code to a new module, and returns that module's name."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(source):
        name = f"module_{uuid4().hex}"
        (tmp_path / f"{name}.py").write_text(dedent(source))
        invalidate_caches()
        return name

    return write
