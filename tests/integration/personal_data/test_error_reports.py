"""An error that quotes a secret reaches no log, mail, signal, span, error tracker or table in plain text."""

import sys
from importlib import import_module

import pytest

from django_backwave.client import registry
from tests.integration.personal_data.support import (
    MARKER,
    OLD_KEY,
    columns_with_marker,
    places_reported_in,
    reports,
)
from tests.support.processes import run_command, worker

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite"), pytest.mark.django_db(transaction=True)]

HANDLERS = "tests.integration.personal_data.reporting_handlers"
ENVIRONMENT = {
    "DJANGO_SETTINGS_MODULE": "tests.integration.personal_data.reporting_settings",
    "BACKWAVE_TEST_KEYS": OLD_KEY,
}


@pytest.fixture
def handlers(own_registry, monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})  # other test modules use the same short names
    module = import_module(HANDLERS)
    yield module
    module.job_retrying.disconnect(module.report_retry)
    del sys.modules[HANDLERS]


def drain():
    return run_command("backwave_worker", "--drain", **ENVIRONMENT)


def test_each_error_is_reported_and_none_shows_the_secret(handlers):
    tasks = [each for each in vars(handlers).values() if hasattr(each, "job_name")]
    tasks.remove(handlers.fail_without_secret)
    tasks.remove(handlers.hang_after_program)
    for task in tasks:
        task.enqueue(MARKER)

    process = drain()

    assert [line[:300] for line in process.lines_with(MARKER)] == []
    assert columns_with_marker() == set()
    failed = {"handler", "cause", "coroutine", "runner", "step", "caught-step", "hook"}
    assert places_reported_in(process, "log") == {task.job_name for task in tasks}
    assert places_reported_in(process, "mail") == {task.job_name for task in tasks}
    assert places_reported_in(process, "signal") == {"retry"}
    assert places_reported_in(process, "span") >= failed
    assert places_reported_in(process, "sentry") >= failed


def test_sentrys_event_for_a_hung_handler_shows_no_secret(handlers):
    handlers.hang_after_program.enqueue(MARKER)

    with worker("--shutdown-timeout", "0.1", **ENVIRONMENT) as process:
        process.wait_for("sentry: ", "hang was given up")

    assert [line[:300] for line in process.lines_with(MARKER)] == []


def test_attempt_without_a_secret_is_reported_with_its_class_and_frames(handlers):
    handlers.fail_without_secret.enqueue()

    process = drain()

    assert "FailedWithSecret" not in str(process)
    for channel in ("log", "mail", "span", "sentry"):
        assert "LookupError" in reports(process, channel)
        assert "fail_without_secret" in reports(process, channel)
