"""Real workers on a server that has too few connections for them."""

import json
import signal
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection

from django_backwave.core.outcome import NO_CONNECTION_CAUSE
from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.app.models import Entry
from tests.support.factories import ready_job
from tests.support.processes import read_journal, run_command, wait_until
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database.support import CONNECTION_HANDLERS, all_succeed
from tests.worker.overrides import SHORT_LIVED_CONNECTIONS
from tests.worker.support import (
    BlockingJob,
    attempt_history,
    enqueue,
    reload_job,
    start_blocking_job,
    wait_for_renewal,
    wait_for_state,
    worker,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
]

SHORT = "action=too_few_connections database=default"
HOUR_LONG_ERROR_BACKOFF = {
    "django_backwave.core.driver.driver.FIRST_ERROR_BACKOFF": 3600.0,
    "django_backwave.core.driver.driver.MAX_ERROR_BACKOFF": 3600.0,
    "django_backwave.features.schedules.scheduler.FIRST_BACKOFF_SECONDS": 3600.0,
    "django_backwave.features.schedules.scheduler.MAX_SLEEP_SECONDS": 3600.0,
}


@contextmanager
def worker_after_first_poll(*arguments, **environment):
    """Run a worker until its scheduler has looked. A first look may take a slot's connection for itself."""
    modules = environment.pop("BACKWAVE_TEST_MODULES", "") + " tests.worker.log_schedule_polls"
    with worker(*arguments, BACKWAVE_TEST_MODULES=modules, **environment) as process:
        process.wait_for("the scheduler has looked")
        yield process


def allow_no_further_connection(user):
    """On PostgreSQL, not even in place of a closed one. On MariaDB, each job logs in or connects again."""
    user.allow(1 if connection.vendor == "postgresql" else len(user.sessions()))


def test_mixed_work_is_drained_with_five_connections(tmp_path):
    kinds, file = (
        ("write_in_thread", "write_atomically", "write_async", "write_in_runner"),
        tmp_path / "journal",
    )
    keys = [f"{kind} {number}" for number in range(12) for kind in kinds]
    for key in keys:
        ready_job(now=None, name=key.split()[0], payload=json.dumps({"args": [str(file), key], "kwargs": {}}))

    with (
        connection_limited_user(5) as user,
        worker(BACKWAVE_TEST_MODULES="tests.worker.connection_handlers", **user.environment) as process,
    ):
        done = Job.objects.filter(state=JobState.SUCCEEDED)
        wait_until(lambda: done.exclude(name="count_entries").count() == len(keys), what=process.lines_with)
        wait_until(done.filter(name="count_entries").exists)

    assert sorted(read_journal(file)) == sorted(Entry.objects.values_list("key", flat=True)) == sorted(keys)
    assert not Job.objects.filter(failures__gt=0).exists()
    assert len(process.lines_with(SHORT)) == 1


@pytest.mark.parametrize(
    "overrides",
    [{}, SHORT_LIVED_CONNECTIONS],
    ids=["usual", "short-lived"],
)
def test_a_long_job_keeps_its_lease_while_the_server_is_full(tmp_path, overrides):
    """With a short life, each of the worker's threads tries to replace its connection meanwhile."""
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll("--poll", "0.1", overrides=overrides, **user.environment) as process,
    ):
        long = start_blocking_job(tmp_path / "long")
        user.allow(1)
        other = enqueue("entry_exists", "x", max_attempts=1)
        process.wait_for("WARNING", SHORT)
        for _ in range(3):
            wait_for_renewal(long.job)
        long.go()
        wait_for_state(long.job, JobState.SUCCEEDED)
        user.allow(50)
        wait_for_state(other, JobState.SUCCEEDED)

    assert attempt_history(long.job) == attempt_history(other) == [(1, "succeeded")]
    assert not process.lines_with("action=heartbeat_failed") + process.lines_with("action=database_trouble")


def test_slots_share_the_one_connection_that_they_have(tmp_path):
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll("--poll", "0.1", **user.environment) as process,
    ):
        first = start_blocking_job(tmp_path / "first", "hold_a_connection")
        allow_no_further_connection(user)
        jobs = [enqueue("entry_exists", "x", max_attempts=1) for _ in range(30)]
        process.wait_for(SHORT)
        first.go()

        assert {wait_for_state(job, JobState.SUCCEEDED).failures for job in jobs} == {0}


def test_the_wait_for_a_connection_does_not_count_towards_the_timeout(tmp_path):
    """A handler that hangs after its wait still times out."""
    journal, timeout = tmp_path / "journal", 4.0

    def enqueue_count(name, *, hangs):
        payload = json.dumps({"args": [str(journal), hangs], "kwargs": {}})
        return ready_job(now=None, name=name, payload=payload, max_attempts=1, timeout_seconds=timeout)

    with (
        connection_limited_user(50) as user,
        worker_after_first_poll("--poll", "0.1", **CONNECTION_HANDLERS, **user.environment),
    ):
        start_blocking_job(tmp_path / "holder", "hold_a_connection")
        user.allow(1)
        names = ("count_in_thread", "count_async", "count_in_runner")
        healthy = [enqueue_count(name, hangs=False) for name in names]
        hanging = enqueue_count("count_in_thread", hangs=True)
        wait_until(lambda: len(read_journal(journal)) == 4)
        end = time.monotonic() + timeout + 1.0
        wait_until(lambda: time.monotonic() > end)
        user.allow(50)

        assert all_succeed(healthy)
        wait_for_state(hanging, JobState.DEAD_LETTERED)
    assert attempt_history(hanging) == [(1, "timed_out")]


@pytest.mark.only_on("mysql")
def test_jobs_wait_after_the_worker_has_lost_its_place_until_there_is_room(tmp_path):
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll("--poll", "0.1", **user.environment) as process,
    ):
        first = start_blocking_job(tmp_path / "first", "hold_a_connection")
        user.allow(1)
        first.go()
        wait_for_state(first.job, JobState.SUCCEEDED)
        jobs = [enqueue("entry_exists", "x", max_attempts=1, timeout_seconds=60) for _ in range(3)]
        wait_until(lambda: all(reload_job(each).started_at for each in jobs))
        process.wait_for(SHORT)
        user.allow(50)

        assert all_succeed(jobs)


@pytest.mark.parametrize(("max_attempts", "outcome"), [(2, "released"), (1, "failed")])
def test_a_handler_that_waits_for_a_connection_is_handed_back_at_a_stop(tmp_path, max_attempts, outcome):
    """G22: not if it may start only once, because it may have done something before its first query."""
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll("--poll", "0.1", "--shutdown-timeout", "0", **user.environment) as process,
    ):
        wait_for_state(enqueue("write_to_journal", tmp_path / "journal", "up"), JobState.SUCCEEDED)
        user.allow(1)
        held = BlockingJob(tmp_path / "job", "hold_a_connection", max_attempts=max_attempts)
        wait_until(lambda: reload_job(held.job).started_at)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert attempt_history(held.job) == [(1, outcome)]


def test_status_counts_a_job_released_for_lack_of_connections_as_overdue(tmp_path):
    with connection_limited_user(50) as user, worker_after_first_poll("--poll", "0.1", **user.environment):
        wait_for_state(enqueue("write_to_journal", tmp_path / "journal", "up"), JobState.SUCCEEDED)
        user.allow(1)
        job = enqueue(
            "write_and_enqueue", "x", due_in=-3600, enqueued_at=datetime.now(UTC) - timedelta(hours=1)
        )
        wait_until(lambda: reload_job(job).cause == NO_CONNECTION_CAUSE)

        status = run_command("backwave_status", "--max-due-age", "600")
        assert status.code == 1
        assert status.lines_with("a job has been due for")

        user.allow(50)
        assert wait_for_state(job, JobState.SUCCEEDED).failures == 0


def test_threads_that_back_off_go_on_when_the_database_is_back():
    """Their own waits would last longer than the test's deadline."""
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll(
            overrides=HOUR_LONG_ERROR_BACKOFF,
            BACKWAVE_TEST_MODULES="tests.worker.connection_handlers",
            **user.environment,
        ) as process,
    ):
        wait_until(Job.objects.filter(name="count_entries", state=JobState.SUCCEEDED).exists)
        with user.locked_out():
            process.wait_for("action=schedules_unavailable")
            process.wait_for("action=database_trouble")
            process.wait_for("action=heartbeat_failed")
            Job.objects.all().delete()

        wait_until(Job.objects.filter(name="count_entries", state=JobState.SUCCEEDED).exists, what=process)


def test_worker_threads_reconnect_ahead_of_handlers_waiting_for_a_connection(tmp_path):
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll(BACKWAVE_TEST_BEAT_EVERY="5", **user.environment) as process,
    ):
        long = start_blocking_job(tmp_path / "long")
        user.allow(1)
        waiting = [BlockingJob(tmp_path / str(number), "hold_a_connection") for number in range(4)]
        wait_until(lambda: all(reload_job(each.job).started_at for each in waiting))
        process.wait_for(SHORT)

        user.allow(2)
        user.end(user.sessions())
        for _ in range(2):
            wait_for_renewal(long.job)
        long.go()

        assert wait_for_state(long.job, JobState.SUCCEEDED).attempt == 1


@pytest.mark.parametrize("name", ["count_in_own_event_loop", "count_in_once_block"])
def test_handlers_using_their_own_event_loop_or_once_share_one_free_connection(tmp_path, name):
    own = 3  # with the one that the scheduler keeps open
    with (
        connection_limited_user(own + 1) as user,
        worker(BACKWAVE_TEST_MODULES="tests.worker.connection_handlers", **user.environment) as process,
    ):
        wait_until(Job.objects.filter(name="count_entries").exists)
        held = start_blocking_job(tmp_path / "held", "hold_a_connection")
        process.wait_for(SHORT)
        jobs = [ready_job(now=None, name=each, max_attempts=1) for each in (name, "count_entries") * 4]
        held.go()

        assert {wait_for_state(job, JobState.SUCCEEDED).failures for job in jobs} == {0}


def test_a_running_handler_keeps_its_session_in_asgirefs_thread(tmp_path):
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll(BACKWAVE_TEST_MODULES="tests.worker.connection_handlers", **user.environment),
    ):
        payload = json.dumps({"args": [str(tmp_path)], "kwargs": {}})
        job = ready_job(now=None, name="report_session_ids", payload=payload)
        wait_until(lambda: read_journal(tmp_path / "journal"))
        user.allow(1)
        waiting = [BlockingJob(tmp_path / str(number), "hold_a_connection") for number in range(3)]
        wait_until(lambda: all(reload_job(each.job).started_at for each in waiting))
        atomic = enqueue("write_and_enqueue", "x")  # it asks for room before it is handed back
        wait_until(lambda: reload_job(atomic).cause == NO_CONNECTION_CAUSE)
        (tmp_path / "go").touch()

        before, after = wait_for_state(job, JobState.SUCCEEDED).output
        assert before == after


def test_receivers_and_a_first_atomic_job_use_the_spare_connection(tmp_path):
    with (
        connection_limited_user(50) as user,
        worker_after_first_poll(
            BACKWAVE_TEST_MODULES="tests.worker.signal_receivers", **user.environment
        ) as process,
    ):
        first = start_blocking_job(tmp_path / "first", "hold_a_connection")
        # Before a thread's first INSERT on MySQL, Django opens and closes a connection, which would be lost.
        wait_until(Entry.objects.exists)
        allow_no_further_connection(user)
        jobs = [enqueue("entry_exists", "x", max_attempts=1) for _ in range(20)]
        process.wait_for(SHORT)
        first.go()
        for job in jobs:
            wait_for_state(job, JobState.SUCCEEDED)
        wait_until(lambda: Entry.objects.count() == 2 * (1 + len(jobs)))

        assert wait_for_state(enqueue("write_and_enqueue", "x", max_attempts=1), JobState.SUCCEEDED)
