"""Room for the jobs that examples define."""

import os
from unittest import mock

import pytest

from django_backwave.amqp import receivers
from django_backwave.checks import check_handlers
from django_backwave.client import discovery, registry
from django_backwave.features.schedules import declared as declarations
from tests.support.optional_programs import require_program
from tests.support.ports import free_port
from tests.support.processes import Process


@pytest.fixture
def empty_registries(monkeypatch):
    """Start without the project's jobs, schedules and message handlers, and forget those of the example.

    At the end, no check may warn of them.
    """
    discovery.discover_once()  # first, because a module registers its jobs only at its first import
    monkeypatch.setattr(registry._registry, "_tasks", {})
    monkeypatch.setattr(registry._registry, "_builtin", dict(registry._registry._builtin))
    monkeypatch.setattr(declarations, "_declared", {})
    monkeypatch.setattr(receivers, "_receivers", {})
    yield
    # An example is in no module that a worker could import, and our settings have no TASKS. The search for
    # its module would only confirm that, by parsing the test project again after each test.
    with mock.patch("django_backwave.checks.handlers._find_unreachable_modules", return_value=set()):
        assert [each for each in check_handlers() if each.id[-4:] not in ("W001", "W005")] == []


@pytest.fixture
def redis_port(tmp_path):
    require_program("redis-server")
    port = free_port()
    # Redis logs to its standard output, unless it is told otherwise.
    options = f"--bind 127.0.0.1 --port {port} --logfile /dev/stderr --save".split()
    server = Process(["redis-server", *options, "", "--dir", str(tmp_path)], dict(os.environ))
    try:
        server.wait_for("Ready to accept connections")
        yield port
    finally:
        server.end()
