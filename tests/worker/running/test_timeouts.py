"""Timeouts, expiry and asked-for retries in real workers."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
from django.utils import timezone

from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from tests.app.models import Entry
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.overrides import LONG_TIMEOUTS, QUICK_TIMEOUT_GRACE, QUICK_WATCHDOG
from tests.worker.support import (
    SETTINGS,
    BlockingJob,
    _payload,
    attempt_history,
    reload_job,
    start_blocking_job,
    wait_for_state,
)
from tests.worker.support import enqueue as enqueue_plain

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

ENVIRONMENT = {
    "DJANGO_SETTINGS_MODULE": SETTINGS,
    "BACKWAVE_TEST_MODULES": "tests.worker.timeout_handlers tests.worker.async_handlers",
}
SOON = Backoff(base=1, jitter=0)


def worker(*arguments: str) -> Any:
    return processes.worker(*arguments, overrides=QUICK_TIMEOUT_GRACE, **ENVIRONMENT)


def worker_with_long_timeouts(*arguments: str) -> Any:
    """Run a worker that never calls a handler overdue, however late the machine lets it stop."""
    return processes.worker(*arguments, overrides=LONG_TIMEOUTS, **ENVIRONMENT)


def run_draining_worker() -> processes.Process:
    return processes.run_command("backwave_worker", "--drain", **ENVIRONMENT)


def enqueue_job(handler: str, *args: Any, module: str = "timeout_handlers", **options: Any) -> Job:
    name = f"tests.worker.{module}.{handler}"
    return ready_job(now=None, name=name, payload=_payload(args), backoff=SOON, **options)


def start_job_in_folder(folder: Path, handler: str, **options: Any) -> BlockingJob:
    """Return a job in a folder of its own, whose handler runs in the worker that runs already."""
    held = BlockingJob.__new__(BlockingJob)
    folder.mkdir()
    held.folder = folder
    held.job = enqueue_job(handler, folder, **options)
    held.wait_for("started 1")
    return held


def only_attempt(job: Job) -> Attempt:
    return Attempt.objects.get(job_id=job.pk)


def test_a_handler_that_stops_at_its_time_out_has_failed(tmp_path):
    with worker_with_long_timeouts() as process:
        held = start_blocking_job(
            tmp_path / "job", "wait_for_go_file_or_stop", timeout_seconds=0.3, max_attempts=1
        )
        row = wait_for_state(held.job, JobState.DEAD_LETTERED)
        process.wait_for("ERROR", "outcome=timed_out", "failures=1/1", "next=dead-lettered")

    assert attempt_history(held.job) == [(1, "timed_out")]
    assert (row.failures, row.cause) == (1, "TimedOut: it ran for longer than its time-out of 0.3 s")
    attempt = only_attempt(held.job)
    assert attempt.error_class == "django_backwave.exceptions.TimedOut"
    assert "raise_if_stopped" in attempt.traceback, "it says where the handler was"
    assert attempt.started_at is not None
    assert not process.lines_with("action=handler_overdue")


def test_handler_finishing_before_its_timeout_succeeds(tmp_path):
    job = enqueue_plain("write_to_journal", tmp_path / "journal", "in time", timeout_seconds=30.0)

    assert run_draining_worker().code == 0
    assert attempt_history(job) == [(1, "succeeded")]


def test_handler_ignoring_its_timeout_is_retried_and_its_late_result_refused(tmp_path):
    with worker("--concurrency", "4") as process:
        held = start_job_in_folder(tmp_path / "job", "ignore_stop_in_first_attempt", timeout_seconds=0.3)
        process.wait_for("ERROR", "action=handler_overdue", f"job={held.job.pk}", "attempt=1", "timeout=0.3")
        process.wait_for("WARNING", "outcome=timed_out", "attempt=1", 'next="in ')
        row = wait_for_state(held.job, JobState.SUCCEEDED)
        assert held.journal == ["started 1", "started 2", "ended 2 lease lost False"]
        held.go()
        process.wait_for("WARNING", "action=late_result_refused", "attempt=1", "outcome=succeeded")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert held.journal[-1] == "ended 1 lease lost True"
    assert attempt_history(held.job) == [(1, "timed_out"), (2, "succeeded")]
    assert (reload_job(held.job).output, row.failures) == ("attempt 2", 1)
    assert "still runs" in Attempt.objects.get(job_id=held.job.pk, number=1).message


def test_the_log_and_the_history_show_where_an_overdue_handler_is_stuck(tmp_path):
    with worker("--concurrency", "4") as process:
        held = start_job_in_folder(
            tmp_path / "secret", "ignore_stop_in_first_attempt", timeout_seconds=0.3, max_attempts=1
        )
        wait_for_state(held.job, JobState.DEAD_LETTERED)
        process.wait_for("action=handler_overdue", "Its stack")
        process.wait_for("File ", "in ignore_stop_in_first_attempt")

    traceback = Attempt.objects.get(job_id=held.job.pk).traceback
    heading, first_frame, *_, error = traceback.splitlines()
    assert heading == "Traceback (most recent call last):"
    assert first_frame.endswith("in ignore_stop_in_first_attempt")
    assert error.startswith("django_backwave.exceptions.TimedOut: it ran for longer")
    assert str(held.folder) not in traceback


def test_a_slot_is_free_again_when_its_handler_has_ended(tmp_path):
    with worker("--concurrency", "2") as process:
        held = start_job_in_folder(
            tmp_path / "job", "ignore_stop_in_first_attempt", timeout_seconds=0.3, max_attempts=1
        )
        process.wait_for("action=handler_overdue")
        wait_for_state(held.job, JobState.DEAD_LETTERED)
        held.go()
        process.wait_for("action=late_result_refused")
        both = [start_blocking_job(tmp_path / f"{number}") for number in range(2)]
        for one in both:
            one.go()
            wait_for_state(one.job, JobState.SUCCEEDED)


def test_an_async_handler_is_cancelled(tmp_path):
    with worker_with_long_timeouts():
        held = start_job_in_folder(
            tmp_path / "job", "wait_for_go_file", module="async_handlers", timeout_seconds=0.3, max_attempts=1
        )
        wait_for_state(held.job, JobState.DEAD_LETTERED)

    assert held.journal == ["started 1", "cancelled"]
    assert attempt_history(held.job) == [(1, "timed_out")]
    assert "CancelledError" in only_attempt(held.job).traceback


def test_an_async_handler_whose_thread_goes_on_is_overdue(tmp_path):
    with worker() as process:
        held = start_job_in_folder(
            tmp_path / "job",
            "wait_for_go_file_in_thread",
            module="async_handlers",
            timeout_seconds=0.3,
            max_attempts=1,
        )
        process.wait_for("action=handler_overdue")
        wait_for_state(held.job, JobState.DEAD_LETTERED)
        held.go()
        process.wait_for("action=late_result_refused", "outcome=timed_out")

    assert attempt_history(held.job) == [(1, "timed_out")]


def test_worker_with_too_many_stuck_slots_releases_other_jobs_and_exits_with_1(tmp_path):
    with worker("--concurrency", "3", "--shutdown-timeout", "0.2") as process:
        well = start_blocking_job(tmp_path / "well", "wait_for_go_file_or_stop")
        stuck = [
            start_job_in_folder(
                tmp_path / f"{number}", "ignore_stop_in_first_attempt", timeout_seconds=0.5, max_attempts=1
            )
            for number in range(2)
        ]
        process.wait_for("CRITICAL", "action=worker_stuck", "overdue=2", "concurrency=3")
        assert process.wait() == 1

    assert [reload_job(held.job).job_state for held in stuck] == [JobState.DEAD_LETTERED] * 2
    assert (reload_job(well.job).job_state, reload_job(well.job).failures) == (JobState.READY, 0)
    assert attempt_history(well.job) == [(1, "released")]
    assert len(process.lines_with("action=handler_stuck")) == 2


def test_a_stuck_worker_takes_nothing_more(tmp_path):
    with worker("--concurrency", "1") as process:
        start_job_in_folder(
            tmp_path / "stuck", "ignore_stop_in_first_attempt", timeout_seconds=0.3, max_attempts=1
        )
        waiting = enqueue_plain("write_to_journal", tmp_path / "journal", "x")
        assert process.wait() == 1

    assert (reload_job(waiting).job_state, reload_job(waiting).attempt) == (JobState.READY, 0)


def test_a_drain_does_not_wait_for_an_overdue_handler(tmp_path):
    held = BlockingJob.__new__(BlockingJob)
    held.folder = tmp_path / "job"
    held.folder.mkdir()
    held.job = enqueue_job("ignore_stop_in_first_attempt", held.folder, timeout_seconds=0.3, max_attempts=1)

    process = run_draining_worker()

    assert process.code == 0
    assert process.lines_with("action=handler_stuck")
    assert attempt_history(held.job) == [(1, "timed_out")]


# Atomic jobs.


def test_a_time_out_in_an_atomic_job_rolls_back(tmp_path):
    """G7."""
    with worker_with_long_timeouts():
        held = start_job_in_folder(tmp_path / "job", "write_and_wait", timeout_seconds=0.5, max_attempts=1)
        wait_for_state(held.job, JobState.DEAD_LETTERED)

    assert attempt_history(held.job) == [(1, "timed_out")]
    assert not Entry.objects.exists()


@pytest.mark.only_on("postgres", "mysql")
def test_an_atomic_job_that_does_not_stop_commits_nothing(tmp_path):
    """G7: the retry's writes are there once, and those of the first attempt are not."""
    with worker() as process:
        held = start_job_in_folder(tmp_path / "job", "write_and_ignore_stop", timeout_seconds=0.3)
        process.wait_for("action=handler_overdue")
        wait_for_state(held.job, JobState.SUCCEEDED)
        held.go()
        process.wait_for("action=late_result_refused")

    assert list(Entry.objects.values_list("key", flat=True)) == [f"{held.folder} 2"]
    assert attempt_history(held.job) == [(1, "timed_out"), (2, "succeeded")]


@pytest.mark.only_on("sqlite")
def test_atomic_job_on_sqlite_can_still_commit_after_its_timeout(tmp_path):
    """G7: nobody can write its timeout meanwhile, so what it commits stands."""
    with worker("--concurrency", "4") as process:
        held = start_job_in_folder(tmp_path / "job", "write_and_ignore_stop", timeout_seconds=0.3)
        process.wait_for("action=handler_overdue")
        held.go()
        process.wait_for("action=attempt_ended", "outcome=succeeded")
        wait_for_state(held.job, JobState.SUCCEEDED)
        other = enqueue_plain("write_to_journal", tmp_path / "journal", "x")
        wait_for_state(other, JobState.SUCCEEDED)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert attempt_history(held.job) == [(1, "succeeded")]
    assert Entry.objects.count() == 1
    assert not process.lines_with("action=attempt_ended", "outcome=timed_out")


@pytest.mark.only_on("sqlite")
def test_worker_exits_if_a_hung_atomic_job_holds_the_sqlite_write_lock(tmp_path):
    """Nobody else can write, web requests neither, and only the end of its process helps."""
    with processes.worker("--concurrency", "4", overrides=QUICK_WATCHDOG, **ENVIRONMENT) as process:
        held = start_job_in_folder(tmp_path / "job", "write_and_ignore_stop", timeout_seconds=0.3)
        assert process.wait() == 1

    assert process.lines_with("CRITICAL", "action=database_held", f"job={held.job.pk}")
    assert not Entry.objects.exists()
    enqueue_plain("write_to_journal", tmp_path / "journal", "free")


@pytest.mark.only_on("sqlite")
def test_atomic_job_on_sqlite_times_out_after_half_its_lease_by_default(tmp_path):
    """It holds the only write lock, so outlasting its lease would cost other jobs theirs."""
    with worker_with_long_timeouts("--lease", "10"):
        held = start_job_in_folder(tmp_path / "job", "write_and_wait", max_attempts=1)
        row = wait_for_state(held.job, JobState.DEAD_LETTERED)

    assert row.cause == "TimedOut: it ran for longer than its time-out of 5 s"
    assert row.timeout_seconds is None


@pytest.mark.only_on("postgres", "mysql")
def test_atomic_job_has_no_default_timeout_on_postgres_and_mysql(tmp_path):
    with worker("--lease", "8"):
        held = start_job_in_folder(tmp_path / "job", "write_and_wait", max_attempts=1)
        processes.wait_until(lambda: (timezone.now() - held.job.enqueued_at).total_seconds() > 5)
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)


def test_timeout_no_longer_applies_after_context_atomic_commits(tmp_path):
    """G7."""
    with worker() as process:
        held = start_job_in_folder(tmp_path / "job", "complete_and_wait", timeout_seconds=0.3)
        wait_for_state(held.job, JobState.SUCCEEDED)
        wait_until(lambda: (timezone.now() - held.job.enqueued_at).total_seconds() > 2)
        held.go()
        process.wait_for("action=attempt_ended", "outcome=succeeded")

    assert not process.lines_with("action=handler_overdue")
    assert attempt_history(held.job) == [(1, "succeeded")]


# Expiry.


def test_expired_jobs_never_run_and_hold_up_no_other(tmp_path):
    file = tmp_path / "journal"
    late = [enqueue_plain("write_to_journal", file, "late", expires=-1.0, priority=5) for _ in range(25)]
    early = enqueue_plain("write_to_journal", file, "in time", expires=60.0)

    process = run_draining_worker()

    assert process.code == 0
    assert read_journal(file) == ["in time"]
    assert {(row.job_state, row.cause, row.attempt) for row in map(reload_job, late)} == {
        (JobState.CANCELLED, "expired", 0)
    }
    assert reload_job(early).job_state is JobState.SUCCEEDED
    assert len(process.lines_with("WARNING", "action=job_expired", "next=cancelled")) == 25


def test_a_job_that_waits_for_its_retry_expires(tmp_path):
    with worker("--poll", "0.1"):
        job = enqueue_job("retry", 3600, expires=600)
        wait_until(lambda: reload_job(job).failures == 1, what="the first failure")
        Job.objects.filter(pk=job.pk).update(expires_at=timezone.now())
        row = wait_for_state(job, JobState.CANCELLED)

    assert (row.cause, row.attempt, row.failures) == ("expired", 1, 1)
    assert attempt_history(job) == [(1, "failed")]


# Retries that the handler asks for.


def test_retry_exception_sets_the_next_due_time_and_counts_as_a_failure():
    job = enqueue_job("retry", 600, "the gateway asks for patience")

    process = run_draining_worker()

    row = reload_job(job)
    assert (row.job_state, row.failures) == (JobState.READY, 1)
    assert row.cause == "Retry: the gateway asks for patience"
    assert 590 < (row.due_at - timezone.now()).total_seconds() <= 600
    assert process.lines_with("WARNING", "outcome=failed", "failures=1/3", 'next="in 600.0 s"')


def test_retry_exception_on_the_last_attempt_dead_letters_the_job():
    job = enqueue_job("retry", 600, max_attempts=1)

    run_draining_worker()

    assert (reload_job(job).job_state, reload_job(job).cause) == (
        JobState.DEAD_LETTERED,
        "Retry: again in 600 s",
    )
