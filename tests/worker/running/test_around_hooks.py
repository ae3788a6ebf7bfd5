"""``AROUND``: the project's context managers around each handler, in its own thread or task."""

from __future__ import annotations

import asyncio
import inspect
import threading

import pytest

from django_backwave import GiveUp, Retry, Snooze, Stopped
from django_backwave.client import registry
from django_backwave.client.hooks import around_hooks
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import Cancelled, Failed, Snoozed, Succeeded
from django_backwave.core.protocol import StopReason
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.app.models import Entry
from tests.client import hooks
from tests.core.driver_harness import make_claimed

NAME = "shop.send_receipt"
HOOKS = "tests.client.hooks"


@pytest.fixture
def run_attempt(monkeypatch, settings):
    """Return a function that runs a handler within hooks, and returns its outcome and what the hooks say."""

    def run(handler, *names, told=None, headers='{"tenant":"acme"}', **options):
        settings.BACKWAVE = {"AROUND": [f"{HOOKS}.{name}" for name in names]}
        task = BackWaveTask.unchecked(func=handler, job_name=NAME, **options)
        monkeypatch.setattr(registry, "resolve", {NAME: task}.get)
        switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
        job = make_claimed(name=NAME, headers=headers)
        execution = Execution(
            job,
            ResolvedHandler.for_name(job.name),
            SharedAttemptSettings("host:1:a", "default", around=around_hooks()),
            switch,
            claimed_at=0.0,
        )
        hooks.LOG.clear()
        if told:
            switch.request_stop(told)
        is_async = inspect.iscoroutinefunction(handler)
        report = asyncio.run(execution.arun()) if is_async else execution.run()
        assert execution.report is report
        return report.outcome, list(hooks.LOG)

    return run


def note_tenant():
    hooks.LOG.append(("handler", hooks.TENANT.get(), threading.get_ident()))
    return "done"


async def note_tenant_async():
    return note_tenant()


@pytest.mark.parametrize("handler", [note_tenant, note_tenant_async])
def test_around_hooks_are_entered_in_order_and_exited_in_reverse(run_attempt, handler):
    """In its own thread, and in its context: what a hook sets the handler sees."""
    outcome, log = run_attempt(handler, "outer", "inner")

    assert outcome == Succeeded('"done"')
    assert log == [
        ("outer in", 1),
        ("inner in", "acme"),
        ("handler", "acme", threading.get_ident()),
        ("inner out", "acme"),
        ("outer out", 1),
    ]
    assert hooks.TENANT.get() == "nobody"


def test_handler_wrapped_in_a_hook_still_receives_its_context(run_attempt):
    def handler(context):
        return context.headers

    assert run_attempt(handler, "outer", takes_context=True)[0] == Succeeded('{"tenant":"acme"}')


def test_async_handler_accepts_sync_and_async_hooks(run_attempt):
    outcome, log = run_attempt(note_tenant_async, "asynchronous", "inner", "Both")

    assert outcome == Succeeded('"done"')
    assert [entry if isinstance(entry, str) else entry[0] for entry in log] == [
        "async in",
        "inner in",
        "async",
        "handler",
        "inner out",
        "async out",
    ]
    assert run_attempt(note_tenant, "Both")[1][0] == "sync"


def test_async_hook_around_a_sync_handler_fails_the_attempt(run_attempt):
    outcome, log = run_attempt(note_tenant, "asynchronous")

    assert isinstance(outcome, Failed)
    assert "'tests.client.hooks.asynchronous'" in outcome.error.message
    assert "cannot surround a plain function" in outcome.error.message
    assert log == []


@pytest.mark.parametrize("name", ["queries_when_called", "queries_at_entry", "queries_at_exit"])
def test_error_of_a_hook_that_queries_on_the_event_loop_names_the_remedy(run_attempt, name):
    outcome, _ = run_attempt(note_tenant_async, name)

    assert outcome.error.class_path.endswith("SynchronousOnlyOperation")
    assert "a context manager that is both sync and async" in outcome.error.traceback


def test_hooks_are_not_blamed_for_a_query_of_the_async_handler(run_attempt):
    async def handler():
        Entry.objects.exists()

    outcome, _ = run_attempt(handler, "outer")

    assert outcome.error.class_path.endswith("SynchronousOnlyOperation")
    assert "AROUND" not in outcome.error.traceback


def failing():
    raise ValueError("no stock")


async def failing_async():
    raise ValueError("no stock")


@pytest.mark.parametrize("handler", [failing, failing_async])
def test_around_hooks_see_the_handlers_exception(run_attempt, handler):
    outcome, log = run_attempt(handler, "outer")

    assert outcome.error.class_path == "builtins.ValueError"
    assert log == [("outer in", 1), ("outer saw", "ValueError"), ("outer out", 1)]


@pytest.mark.parametrize("handler", [note_tenant, note_tenant_async])
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("fails_to_make", "no tenant here"),
        ("fails_to_enter", "no tenant here"),
        ("fails_to_leave", "no tenant any more"),
        ("no_manager", "'tests.client.hooks.no_manager'"),
    ],
)
def test_failing_hook_fails_the_attempt_and_outer_hooks_still_exit(run_attempt, handler, name, message):
    """And not the worker's: nothing is raised; and those before it are left in order."""
    outcome, log = run_attempt(handler, "outer", name)

    assert isinstance(outcome, Failed)
    assert message in outcome.error.message
    assert f"{HOOKS}.{name}" in outcome.error.message + outcome.error.traceback or name == "fails_to_leave"
    assert log[-1] == ("outer out", 1)
    ran = any(entry[0] == "handler" for entry in log)
    assert ran is (name == "fails_to_leave")


@pytest.mark.parametrize("handler", [failing, failing_async])
def test_hook_cannot_suppress_the_handlers_exception(run_attempt, handler):
    outcome, log = run_attempt(handler, "outer", "swallows")

    assert outcome.error.message == "no stock"
    assert "swallowed ValueError" in log


def test_hook_cannot_suppress_a_cancellation(run_attempt):
    """G8."""

    def handler(context):
        context._switch.request_stop(StopReason.CANCEL)
        raise Stopped(StopReason.CANCEL)

    outcome, log = run_attempt(handler, "swallows", takes_context=True)
    assert (outcome, log) == (Cancelled(), ["swallowed Stopped"])


def test_hooks_are_skipped_for_an_attempt_cancelled_before_it_starts(run_attempt):
    assert run_attempt(note_tenant, "outer", told=StopReason.CANCEL) == (Cancelled(), [])


def give_up():
    raise GiveUp("the card is stolen")


async def give_up_async():
    give_up()


@pytest.mark.parametrize("handler", [give_up, give_up_async])
@pytest.mark.parametrize("retry_on", [(Exception,), (ConnectionError,)])
def test_give_up_stays_final_if_a_hook_fails_at_its_exit(run_attempt, monkeypatch, caplog, handler, retry_on):
    monkeypatch.setattr(hooks, "EXIT_ERROR", LookupError("no tenant any more"))

    outcome, _ = run_attempt(handler, "outer", "always_raises_at_exit", retry_on=retry_on)

    assert (outcome.final, outcome.error.message) == (True, "the card is stolen")
    assert "action=hook_failed" in caplog.text
    assert "no tenant any more" in caplog.text


@pytest.mark.parametrize("handler", [give_up, give_up_async])
def test_hook_may_turn_give_up_into_a_retry_a_snooze_or_its_own_final_error(
    run_attempt, monkeypatch, handler
):
    outcomes = []
    for error in (Retry(30), Snooze(30), GiveUp("translated")):
        monkeypatch.setattr(hooks, "EXIT_ERROR", error)
        outcomes.append(run_attempt(handler, "always_raises_at_exit")[0])

    retried, snoozed, final = outcomes
    assert (retried.final, retried.delay, snoozed) == (False, 30, Snoozed(30))
    assert (final.final, final.error.message) == (True, "translated")


@pytest.mark.parametrize("handler", [failing, failing_async])
def test_hook_may_translate_an_error_of_give_up_on_into_one_that_is_retried(
    run_attempt, monkeypatch, handler
):
    monkeypatch.setattr(hooks, "EXIT_ERROR", OSError("try again"))

    outcome, _ = run_attempt(handler, "always_raises_at_exit", give_up_on=(ValueError,))

    assert (outcome.final, outcome.error.message) == (False, "try again")
