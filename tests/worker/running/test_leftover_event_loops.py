"""No handler spoils the thread for the jobs after it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.worker.running.guards import stray_loops
from tests.app.models import Entry
from tests.worker import leaking_handlers
from tests.worker.support import run_worker


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "kind",
    [
        "leak_in_thread",
        "leak_in_atomic_job",
        "leak_in_atomic_block",
        "leak_in_sync_to_async",
        "leak_in_to_thread",
    ],
)
def test_a_loop_that_is_left_running_fails_no_other_job(kind):
    for number in range(23):
        getattr(leaking_handlers, kind).enqueue(number % 8 == 1)

    process = run_worker(
        "--drain", "--concurrency", "2", BACKWAVE_TEST_MODULES="tests.worker.leaking_handlers"
    )

    assert [job.output for job in Job.objects.filter(state=JobState.SUCCEEDED)] == [[0, False]] * 20
    assert [job.cause for job in Job.objects.filter(state=JobState.DEAD_LETTERED)] == [
        "TimeoutError: no such button"
    ] * 3
    assert (process.code, len(process.lines_with("action=loop_left_running", f"name=leaving.{kind} "))) == (
        0,
        3,
    )
    assert Entry.objects.exists() is (kind not in ("leak_in_atomic_job", "leak_in_atomic_block"))


def test_running_event_loop_is_kept_with_django_allow_async_unsafe(monkeypatch):
    def handler():
        leaking_handlers.leave_a_loop()
        stray_loops.clear_running_loop("scrape")
        return (
            asyncio._get_running_loop() is leaking_handlers.local.loop,
            stray_loops.thread_needs_replacing(),
        )

    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(handler).result() == (True, False)
