"""`--drain --schedules` deletes old jobs before it exits."""

import threading
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import OperationalError
from django.utils import timezone

from django_backwave.core.driver import maintenance_timer
from django_backwave.core.states import SUCCEEDED
from django_backwave.management.commands.backwave_worker import Command
from django_backwave.models import Job
from django_backwave.store.maintenance import retention
from django_backwave.worker import clock
from django_backwave.worker.maintenance import drain_prune
from django_backwave.worker.maintenance.pruner import Pruner
from tests.worker.support import enqueue_many, run_worker

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def no_regular_prune(monkeypatch, caplog):
    caplog.set_level("INFO", "django_backwave")  # or the command would set it, for all tests to come
    never = maintenance_timer.TaskTiming(every=1e9, again=1e9, first=1e12)
    monkeypatch.setitem(maintenance_timer.MAINTENANCE_TASKS, maintenance_timer.PRUNE, never)
    monkeypatch.setattr(drain_prune, "PRUNE_SECONDS", 600.0)
    monkeypatch.setattr(drain_prune, "BATCH_TIMEOUT_SECONDS", 600.0)


def create_old_jobs(count):
    enqueue_many("write_to_journal", [[]] * count)
    Job.objects.update(state=SUCCEEDED, finished_at=timezone.now() - timedelta(days=8))


@pytest.mark.parametrize(("options", "left"), [(["--schedules"], 0), ([], 1200), (["--no-schedules"], 1200)])
def test_only_a_drain_with_schedules_deletes_all_old_jobs(options, left):
    create_old_jobs(1200)

    call_command("backwave_worker", "--drain", *options)

    assert Job.objects.count() == left


@pytest.mark.parametrize("time_is_over", ["max_time", "prune_seconds"])
def test_one_batch_is_deleted_even_if_the_time_is_over(monkeypatch, time_is_over):
    create_old_jobs(1200)
    if time_is_over == "max_time":
        monkeypatch.setattr(Command, "_deadline_for", lambda *_: clock.monotonic())
    else:
        monkeypatch.setattr(drain_prune, "PRUNE_SECONDS", 0.0)

    call_command("backwave_worker", "--drain", "--schedules", "--max-time", "600")

    assert Job.objects.count() == 1200 - retention.BATCH_SIZE


def test_a_prune_that_fails_is_logged_and_the_command_succeeds(monkeypatch, caplog):
    def fail(*_):
        raise OperationalError("disk is full")

    monkeypatch.setattr(Pruner, "prune_batch", fail)

    call_command("backwave_worker", "--drain", "--schedules")

    assert "action=prune_failed error=OperationalError: disk is full" in caplog.text


def test_a_prune_that_is_blocked_is_left_behind_and_the_command_succeeds(monkeypatch, caplog):
    unblocked = threading.Event()
    monkeypatch.setattr(Pruner, "prune_batch", lambda *_: not unblocked.wait(600))
    monkeypatch.setattr(drain_prune, "BATCH_TIMEOUT_SECONDS", 0.2)

    try:
        call_command("backwave_worker", "--drain", "--schedules")
    finally:
        unblocked.set()
        for thread in threading.enumerate():
            if thread.name == "backwave-pruner":
                thread.join(90)

    assert "action=prune_failed error=TimeoutError" in caplog.text


@pytest.mark.slow
def test_the_workers_of_a_supervisor_prune_too():
    create_old_jobs(30)

    process = run_worker("--drain", "--schedules", "--processes", "2")

    assert (process.code, Job.objects.count()) == (0, 0)
