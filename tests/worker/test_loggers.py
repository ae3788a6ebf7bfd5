"""Code that configures logging does not silence the worker."""

from __future__ import annotations

import logging
import signal

import pytest

from django_backwave.worker.project.logger_guard import LoggerGuard
from tests.worker.support import HANDLERS, enqueue, run_worker, start_blocking_job, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("sqlite")]


def test_loggers_disabled_by_a_handler_are_restored_and_this_is_logged_once():
    for _ in range(2):
        enqueue("configure_logging")
    enqueue("give_up", "no such order")

    process = run_worker("--drain", "--concurrency", "1")

    [line] = process.lines_with("action=loggers_restored")
    assert f"by={HANDLERS}.configure_logging:" in line
    assert len(process.lines_with("outcome=succeeded")) == 2
    assert process.lines_with("ERROR", "next=dead-lettered")


def test_worker_keeps_logging_while_a_handler_that_disabled_loggers_runs(tmp_path):
    with worker("--poll", "0.1") as process:
        start_blocking_job(tmp_path / "job", "configure_logging_and_hold")
        process.send(signal.SIGTERM)

        assert process.wait_for("action=worker_stopping")


def test_loggers_disabled_by_an_import_are_restored(tmp_path):
    (tmp_path / "loud.py").write_text("import logging.config\nlogging.config.dictConfig({'version': 1})\n")

    process = run_worker("--drain", BACKWAVE_TEST_MODULES="loud", PYTHONPATH=str(tmp_path))

    assert process.lines_with("action=loggers_restored by=import")
    assert process.lines_with("action=worker_started")


def test_a_logger_that_was_disabled_from_the_start_stays_so(monkeypatch):
    monkeypatch.setattr(logging.getLogger("django.tasks"), "disabled", True)

    LoggerGuard().reenable_loggers(list)

    assert logging.getLogger("django.tasks").disabled
