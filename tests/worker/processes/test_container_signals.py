"""The signals of a worker's process, where it is the first one of a container."""

from __future__ import annotations

import os
import signal

import pytest

from django_backwave.management.commands.backwave_worker import Command
from django_backwave.worker.processes import signals


@pytest.fixture
def default_sigterm_handler():
    """Have Python's own way with SIGTERM, and restore what there was."""
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.mark.usefixtures("default_sigterm_handler")
@pytest.mark.parametrize(("pid", "catches"), [(1, True), (7, False)])
def test_early_sigterm_handler_is_installed_only_as_pid_1(monkeypatch, pid, catches):
    """The kernel sends it no signal for which it has none, and a stop during the start would be lost."""
    monkeypatch.setattr(os, "getpid", lambda: pid)

    signals.exit_on_sigterm_as_pid_1()

    assert (signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL) is catches


@pytest.mark.usefixtures("default_sigterm_handler")
def test_pid_1_installs_its_sigterm_handler_before_the_system_checks(monkeypatch):
    """They import all of the project. A worker that missed the stop would take on jobs until it is killed."""
    monkeypatch.setattr(os, "getpid", lambda: 1)
    heard = []
    monkeypatch.setattr(Command, "execute", lambda *_, **__: heard.append(signal.getsignal(signal.SIGTERM)))

    Command().run_from_argv(["manage.py", "backwave_worker"])

    assert heard != [signal.SIG_DFL]


@pytest.mark.usefixtures("default_sigterm_handler")
def test_nested_handling_stop_signals_restores_the_previous_handler():
    heard = []
    with signals.handling_stop_signals(lambda *_: heard.append("outer")):
        with signals.handling_stop_signals(lambda *_: heard.append("inner")):
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)

    assert heard == ["inner", "outer"]
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
