"""A worker names gevent in the errors that its monkey-patching causes, and in no others.

These tests only imitate gevent. If it were installed, Celery and Sentry would use it in all other tests.
"""

import asyncio
import sys
import threading
from types import SimpleNamespace

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, connections

from django_backwave.management.commands.backwave_worker import Command
from django_backwave.management.database_check import require_usable_database
from django_backwave.worker.processes import signals
from django_backwave.worker.project.gevent_errors import gevent_advice
from django_backwave.worker.project.suppress_tracing import untraced_thread

pytestmark = pytest.mark.only_on("sqlite")

ADVICE = "gevent has monkey-patched threading"


@pytest.fixture
def patched_modules(monkeypatch):
    """The names of the modules that gevent claims to have patched."""
    names = {"socket", "threading"}
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=names.__contains__))
    return names


def query_as_another_greenlet(*_, **__):
    """Raise what Django raises if a greenlet gets the connection of another."""
    connection = connections["default"].copy()
    connection._thread_ident = -1
    connection.validate_thread_sharing()


def test_a_thread_that_sees_the_event_loop_names_gevent(monkeypatch, patched_modules):
    async def connect():
        connections["default"].copy().connect()

    crashes = []
    monkeypatch.setattr(threading, "excepthook", crashes.append)

    thread = untraced_thread("poller", lambda: asyncio.run(connect()))
    thread.start()
    thread.join()

    [crash] = crashes
    assert "async context" in str(crash.exc_value)
    assert ADVICE in crash.exc_value.__notes__[0]


@pytest.mark.django_db
def test_a_database_that_seems_unreachable_names_gevent(patched_modules):
    with (
        connections["default"].execute_wrapper(query_as_another_greenlet),
        pytest.raises(CommandError, match=f"cannot be reached: .*same thread.*\n{ADVICE}"),
    ):
        require_usable_database("default")


@pytest.mark.django_db(transaction=True)
def test_an_error_that_ends_the_command_names_gevent(monkeypatch, patched_modules):
    monkeypatch.setattr(signals, "exit_on_sigterm_as_pid_1", lambda: None)
    monkeypatch.setattr(signals, "ignore_user_signals", lambda: None)
    monkeypatch.setattr(Command, "execute", query_as_another_greenlet)

    with pytest.raises(DatabaseError, match=ADVICE):
        Command().run_from_argv(["manage.py", "backwave_worker"])


def test_gevent_is_not_blamed_for_an_outage(patched_modules):
    assert gevent_advice(OperationalError()) is None


def test_gevent_is_not_blamed_if_it_leaves_threads_alone(patched_modules):
    patched_modules.remove("threading")

    assert gevent_advice(DatabaseError()) is None


def test_gevent_is_not_blamed_if_it_is_not_imported(monkeypatch):
    monkeypatch.delitem(sys.modules, "gevent.monkey", raising=False)

    assert gevent_advice(DatabaseError()) is None
