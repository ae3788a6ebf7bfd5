"""Async handlers in a real worker: their outcomes, their cancellation, their connections."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.operate.actions import cancel
from tests.app.models import Entry
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.support import (
    SETTINGS,
    BlockingJob,
    _payload,
    attempt_history,
    freeze_past_the_lease,
    reload_job,
    wait_for_state,
)
from tests.worker.support import enqueue as enqueue_sync

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

MODULE = "tests.worker.async_handlers"
ENVIRONMENT = {"DJANGO_SETTINGS_MODULE": SETTINGS, "BACKWAVE_TEST_MODULES": MODULE}


def worker(*arguments: str) -> Any:
    return processes.worker(*arguments, **ENVIRONMENT)


def run_draining_worker() -> processes.Process:
    return processes.run_command("backwave_worker", "--drain", **ENVIRONMENT)


def enqueue_job(handler: str, *args: Any, **options: Any) -> Job:
    return ready_job(now=None, name=f"{MODULE}.{handler}", payload=_payload(args), **options)


def start_blocking_coroutine(folder: Path, handler: str = "wait_for_go_file", *args: str) -> BlockingJob:
    """Return a held async job whose handler runs, in the worker that runs already."""
    held = BlockingJob.__new__(BlockingJob)
    folder.mkdir()
    held.folder = folder
    held.job = enqueue_job(handler, folder, *args)
    held.wait_for("started 1")
    return held


def test_async_and_sync_handlers_run_in_one_worker(tmp_path):
    """G2."""
    jobs = [enqueue_job("add", n, 1) for n in range(30)]
    plain = [enqueue_sync("write_to_journal", tmp_path / "journal", f"{n}") for n in range(10)]

    assert run_draining_worker().code == 0

    assert [reload_job(job).output for job in jobs] == [n + 1 for n in range(30)]
    assert {reload_job(job).job_state for job in plain} == {JobState.SUCCEEDED}


def test_a_failing_coroutine_is_a_failed_attempt():
    """G6."""
    job = enqueue_job("fail", max_attempts=1)

    process = run_draining_worker()

    assert (reload_job(job).job_state, attempt_history(job)) == (JobState.DEAD_LETTERED, [(1, "failed")])
    assert process.lines_with("ValueError: it cannot be done")


def test_a_group_of_tasks_that_fails_when_it_is_cancelled_is_a_failed_attempt():
    """It cancels the handler's own task once more, which says nothing of how the attempt has ended."""
    job = enqueue_job("fail_in_the_clean_up", timeout_seconds=0.3, max_attempts=1)

    assert run_draining_worker().code == 0

    assert attempt_history(job) == [(1, "failed")]
    assert reload_job(job).job_state is JobState.DEAD_LETTERED


def test_cancel_cancels_the_coroutine(tmp_path):
    """G8: a running async handler is cancelled at its next heartbeat."""
    with worker():
        held = start_blocking_coroutine(tmp_path / "a")

        cancel([held.job.pk], using="default")

        row = wait_for_state(held.job, JobState.CANCELLED)
    assert row.cause == "cancel requested"
    assert held.journal == ["started 1", "cancelled"]
    assert attempt_history(held.job) == [(1, "cancelled")]


def test_a_lost_lease_cancels_the_coroutine(tmp_path):
    """G9: a worker that was frozen past its lease cancels the handler, and nothing of it is recorded."""
    with worker("--poll", "0.1") as frozen:
        held = start_blocking_coroutine(tmp_path / "a")
        freeze_past_the_lease(frozen, held.job)
        with worker():
            held.wait_for("started 2")
            frozen.send(signal.SIGCONT)
            frozen.wait_for("outcome=stale", f"job={held.job.pk}")
            held.wait_for("cancelled")
            held.go()
            wait_for_state(held.job, JobState.SUCCEEDED)
    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]


def test_shutdown_cancels_the_coroutine_and_releases_its_job(tmp_path):
    """G11."""
    with worker("--shutdown-timeout", "0.2") as process:
        held = start_blocking_coroutine(tmp_path / "a")

        process.send(signal.SIGTERM)

        assert process.wait() == 0
    assert held.journal == ["started 1", "cancelled"]
    assert (reload_job(held.job).job_state, reload_job(held.job).failures) == (JobState.READY, 0)
    assert attempt_history(held.job) == [(1, "released")]


def test_shutdown_does_not_release_an_async_job_whose_thread_still_runs(tmp_path):
    """G11: cancelled, but its thread still runs: never handed back, the lease lapses."""
    with worker("--shutdown-timeout", "0.2") as process:
        held = start_blocking_coroutine(tmp_path / "a", "wait_for_go_file_in_thread")

        process.send(signal.SIGTERM)

        assert process.wait() == 0
        assert process.lines_with("action=handler_stuck", f"job={held.job.pk}")
    assert held.journal == ["started 1", "cancelled"]
    assert reload_job(held.job).job_state is JobState.RUNNING
    assert attempt_history(held.job) == []


def test_tasks_left_behind_are_cancelled_before_the_job_ends(tmp_path):
    """Nothing of a handler runs on after its outcome was reported."""
    job = enqueue_job("leave_task_running", tmp_path)

    process = run_draining_worker()

    assert process.code == 0
    assert process.lines_with("kind=unfinished_tasks", "leave_task_running.<locals>.child")
    assert read_journal(tmp_path / "journal") == ["child left True", "child ended"]
    assert reload_job(job).job_state is JobState.SUCCEEDED


def test_a_client_that_was_opened_in_a_context_of_its_own_outlives_the_handler():
    """As the docs tell it: its tasks are nobody's."""
    jobs = [enqueue_job("ask_shared_client") for _ in range(3)]

    process = processes.run_command("backwave_worker", "--drain", "--concurrency", "1", **ENVIRONMENT)

    assert process.code == 0
    assert [reload_job(job).output for job in jobs] == ["answered"] * 3
    assert not process.lines_with("action=likely_mistake")


def test_system_exit_in_a_child_task_does_not_stop_the_event_loop():
    """The loop goes on, and so does every other handler."""
    first, second = enqueue_job("raise_system_exit_in_task"), enqueue_job("add", 1, 2)

    assert run_draining_worker().code == 0

    assert (reload_job(first).output, reload_job(second).output) == ("alive", 3)


@pytest.mark.only_on("postgres", "mysql")  # SQLite has one writer at a time: the other would only wait
def test_async_handlers_rollback_does_not_undo_another_handlers_writes(tmp_path):
    """Each slot has a connection of its own: what another handler writes stands, whatever is rolled back."""
    with worker():
        held = start_blocking_coroutine(tmp_path / "a", "write_in_transaction", "rolled back")
        other = enqueue_job("write_entry", tmp_path, "kept")
        wait_for_state(other, JobState.SUCCEEDED)
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)
    assert list(Entry.objects.values_list("key", flat=True)) == ["kept"]


def test_a_transaction_left_open_is_rolled_back(tmp_path):
    """The next handler in that slot begins clean."""
    enqueue_job("leave_transaction_open", "lost")

    process = run_draining_worker()

    assert process.lines_with("action=transaction_left_open")
    assert not Entry.objects.exists()


def test_async_slots_are_reused_when_jobs_outnumber_them(tmp_path):
    """The database connections of a worker are bounded by its concurrency."""
    jobs = [enqueue_job("write_entry", tmp_path, f"{n}") for n in range(40)]

    process = processes.run_command("backwave_worker", "--drain", "--concurrency", "4", **ENVIRONMENT)

    assert process.code == 0
    wait_until(lambda: Entry.objects.count() == 40)
    assert {reload_job(job).job_state for job in jobs} == {JobState.SUCCEEDED}


def test_a_broken_slot_ends_the_worker(tmp_path):
    """G2: what breaks outside of a handler must not leave a job held for ever."""
    with worker("--concurrency", "2") as process:
        held = start_blocking_coroutine(tmp_path / "a", "break_the_slot")
        held.go()

        assert process.wait() == 1
        assert process.lines_with("action=worker_broken", "thread=backwave-loop")


def test_shutdown_does_not_release_a_job_with_a_running_to_thread_call(tmp_path):
    """G11: what `asyncio.to_thread` began runs on after the cancellation, so nobody else may begin."""
    with worker("--lease", "30", "--shutdown-timeout", "0") as stopping:
        held = start_blocking_coroutine(tmp_path / "a", "charge_in_thread")
        stopping.send(signal.SIGTERM)
        with worker():
            assert stopping.wait() == 0
            assert stopping.lines_with("action=handler_stuck", f"job={held.job.pk}")
            assert reload_job(held.job).job_state is JobState.RUNNING
    assert held.journal == ["started 1"]


def test_a_cancel_waits_for_a_call_in_another_thread(tmp_path):
    """G8: a job is CANCELLED when its code has stopped, and not while it may still charge."""
    with worker() as process:
        held = start_blocking_coroutine(tmp_path / "a", "charge_in_thread")
        cancel([held.job.pk], using="default")
        # The first heartbeat reads the request, and the second shows that the worker has acted on it.
        for _ in range(2):
            beat = reload_job(held.job).lease_expires_at
            wait_until(lambda beat=beat: reload_job(held.job).lease_expires_at != beat, what=process)
        assert reload_job(held.job).job_state is JobState.RUNNING

        held.go()

        wait_for_state(held.job, JobState.CANCELLED)
    assert held.journal == ["started 1", "charged 1"]


def test_cancelled_coroutine_is_not_cancelled_again_during_cleanup(tmp_path):
    """G8: it is cancelled once, not again at each heartbeat."""
    with worker():
        held = start_blocking_coroutine(tmp_path / "a", "clean_up_slowly")

        cancel([held.job.pk], using="default")

        wait_for_state(held.job, JobState.CANCELLED)
    assert held.journal == ["started 1", "cleaned up"]


def test_handler_cancelling_all_asyncio_tasks_does_not_break_the_worker(tmp_path):
    """G2: slots go on, whoever cancels them."""
    with worker():
        for number in range(2):
            held = start_blocking_coroutine(tmp_path / f"{number}")
            held.go()
            wait_for_state(held.job, JobState.SUCCEEDED)
        wild = enqueue_job("cancel_all_other_tasks")
        wait_for_state(wild, JobState.SUCCEEDED)

        later = [enqueue_job("add", number, 1) for number in range(5)]

        for job in later:
            wait_for_state(job, JobState.SUCCEEDED)
    assert reload_job(wild).output == "alive"


def test_immutable_exception_fails_its_job_without_crashing_the_worker():
    """G2: whatever a handler raises is a failure, and ends no thread."""
    job, other = enqueue_job("raise_frozen_error", max_attempts=1), enqueue_job("add", 1, 2)

    process = run_draining_worker()

    assert process.code == 0
    assert reload_job(job).cause == "CardRefusedError: no money"
    assert reload_job(other).output == 3
