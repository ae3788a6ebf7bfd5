"""G2, G4, G9: an outage costs a living worker no lease, but a freeze or a cut of that worker alone does."""

from __future__ import annotations

import signal
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection, connections, transaction

from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.app.models import Account, Entry
from tests.support.factories import second_connection
from tests.support.processes import is_alive, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import query_column, server_environment
from tests.worker.recovery.handlers import WAYS_TO_RECORD
from tests.worker.recovery.support import (
    BRIEF_LEASE,
    END_OTHER_SESSIONS,
    NEVER_FROZEN,
    RecoveryJob,
    kill_holder,
    move_holder_to_another_container,
    run_worker,
    wait_for_row_of_holder,
    worker,
    writes_to_jobs_blocked,
)
from tests.worker.support import (
    SHORT_LEASE,
    attempt_history,
    end_lease,
    freeze_with_live_lease,
    reload_job,
    start_blocking_job,
    wait_for_lease_expiry,
    wait_for_renewal,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

LONG_GRACE = {
    "django_backwave.store.maintenance.lease_grace.GRACE_SECONDS": 600,
    "django_backwave.store.maintenance.lease_grace.MAX_SHARE_OF_LEASE": 600,
}

RAN_ONCE = [(1, "succeeded")]
RAN_AGAIN = [(1, "abandoned"), (2, "succeeded")]


def test_lock_that_blocks_writes_for_longer_than_the_lease_repeats_no_job(tmp_path):
    with worker(*BRIEF_LEASE, overrides=NEVER_FROZEN) as holder:
        ends_meanwhile, runs_on = (start_blocking_job(tmp_path / name) for name in ("short", "long"))
        wait_for_row_of_holder(runs_on.job)
        with worker(*BRIEF_LEASE):
            with writes_to_jobs_blocked():
                ends_meanwhile.go()
                wait_for_lease_expiry(ends_meanwhile.job)
                wait_for_lease_expiry(runs_on.job)

            holder.wait_for(f"job={ends_meanwhile.job.pk}", "outcome=succeeded")
            wait_for_renewal(runs_on.job)
            runs_on.go()
            wait_for_state(runs_on.job, JobState.SUCCEEDED)

    assert attempt_history(ends_meanwhile.job) == RAN_ONCE
    assert attempt_history(runs_on.job) == RAN_ONCE
    assert not holder.lines_with("outcome=stale")


@pytest.mark.only_on("postgres")
def test_server_that_is_down_for_longer_than_the_lease_repeats_no_job(tmp_path, server, server_alias):
    environment = server_environment(server)
    with worker(*BRIEF_LEASE, overrides=NEVER_FROZEN, **environment) as holder:
        ends_meanwhile, runs_on = (
            start_blocking_job(tmp_path / name, using=server_alias) for name in ("short", "long")
        )
        wait_for_row_of_holder(runs_on.job)
        with worker(*BRIEF_LEASE, **environment):
            connections[server_alias].close()
            server.stop("immediate")
            lease_is_over = datetime.now(UTC) + timedelta(seconds=8)
            ends_meanwhile.go()
            wait_until(lambda: datetime.now(UTC) > lease_is_over)
            server.start()

            holder.wait_for("action=renewed_late")
            wait_for_state(ends_meanwhile.job, JobState.SUCCEEDED)
            runs_on.go()
            wait_for_state(runs_on.job, JobState.SUCCEEDED)

    assert attempt_history(ends_meanwhile.job) == RAN_ONCE
    assert attempt_history(runs_on.job) == RAN_ONCE


@pytest.mark.only_on("postgres")
def test_outcome_is_not_written_while_its_lapsed_lease_cannot_be_renewed(tmp_path):
    """The fence is the same: only the late renewal makes the report writable."""
    with worker(*SHORT_LEASE, overrides=NEVER_FROZEN | LONG_GRACE) as holder:
        running = start_blocking_job(tmp_path / "job")
        wait_for_row_of_holder(running.job)
        with renewals_failing():
            wait_for_lease_expiry(running.job)
            running.go()
            failures = len(holder.lines_with("action=heartbeat_failed"))
            wait_until(lambda: len(holder.lines_with("action=heartbeat_failed")) >= failures + 2)

            assert reload_job(running.job).job_state is JobState.RUNNING

        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == RAN_ONCE


@pytest.mark.only_on("postgres")
def test_atomic_job_with_one_attempt_does_not_start_again_after_the_fence_has_refused_it(tmp_path):
    with worker(*BRIEF_LEASE, overrides=NEVER_FROZEN | LONG_GRACE) as holder:
        running = start_blocking_job(tmp_path / "job", "wait_for_go_file_atomically", max_attempts=1)
        wait_for_row_of_holder(running.job)
        with renewals_failing():
            wait_for_lease_expiry(running.job)
            running.go()
            holder.wait_for(f"job={running.job.pk}", "outcome=stale")

    end_lease(running.job)
    run_worker("--drain")

    assert reload_job(running.job).job_state is JobState.DEAD_LETTERED
    assert running.journal == ["started 1"]


@contextmanager
def renewals_failing():
    """Let PostgreSQL refuse every renewal, and no other write."""
    with connection.cursor() as cursor:
        cursor.execute(
            f"""
            CREATE FUNCTION refuse_renewal() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN RAISE EXCEPTION ''no renewal''; END';
            CREATE TRIGGER refuse_renewal BEFORE UPDATE ON {Job._meta.db_table} FOR EACH ROW
                WHEN (NEW.lease_expires_at > OLD.lease_expires_at) EXECUTE FUNCTION refuse_renewal()
            """
        )
        try:
            yield
        finally:
            cursor.execute("DROP FUNCTION refuse_renewal CASCADE")


def test_worker_that_was_frozen_past_its_lease_loses_it_although_nobody_has_swept(tmp_path):
    with worker(*SHORT_LEASE) as frozen:
        running = start_blocking_job(tmp_path / "job")
        wait_for_row_of_holder(running.job)
        freeze_with_live_lease(frozen, running.job)
        lease_is_over = datetime.now(UTC) + timedelta(seconds=5)  # also for a renewal that was on its way
        wait_until(lambda: datetime.now(UTC) > lease_is_over)
        running.go()
        frozen.send(signal.SIGCONT)

        frozen.wait_for(f"job={running.job.pk}", "attempt=1", "outcome=stale")
        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == RAN_AGAIN
    assert not frozen.lines_with("action=renewed_late")


@pytest.mark.only_on("postgres", "mysql")  # on SQLite, no lease is lost during an atomic handler
@pytest.mark.parametrize("place", ["thread", "runner"])
def test_nothing_is_recorded_of_a_handler_that_has_seen_its_lease_lost(tmp_path, place):
    Account.objects.create(cents=0)
    no_kills = {
        f"django_backwave.features.runners.{module}.KILL_AFTER_SECONDS": 600
        for module in ("parent_execution", "parent_watchdog")
    }
    with worker(*BRIEF_LEASE, overrides=no_kills):
        jobs = {way: RecoveryJob(tmp_path / way, f"{way}_in_{place}") for way in WAYS_TO_RECORD}
        for each in jobs.values():
            each.wait_for("started 1")
        with second_connection() as other, transaction.atomic(using=other):
            # Lock the rows, and leave the leases live, as a renewal does whose reply comes too late.
            in_an_hour = datetime.now(UTC) + timedelta(hours=1)
            Job.objects.using(other).update(lease_expires_at=in_an_hour)
            for each in jobs.values():
                each.wait_for("saw the loss")
        wait_until(lambda: not Job.objects.filter(lease_expires_at=in_an_hour).exists())
        for each in jobs.values():
            each.go()
        outputs = {way: wait_for_state(each.job, JobState.SUCCEEDED).output for way, each in jobs.items()}

    assert outputs == dict.fromkeys(jobs, "all")
    assert set(Entry.objects.values_list("value", flat=True)) == {"all"}
    for each in jobs.values():
        assert attempt_history(each.job) == RAN_AGAIN
        assert "still lost: True" in each.journal


@pytest.mark.only_on("postgres")
def test_worker_that_alone_is_cut_off_stops_its_handlers_and_loses_their_jobs(tmp_path, server, server_alias):
    """The other worker takes them although its own sessions are ended more often than a grace lasts."""
    with Proxy(server.port) as proxy, worker(*BRIEF_LEASE, **server_environment(server, proxy.port)):
        coroutine = RecoveryJob(tmp_path / "async", "await_cancellation", using=server_alias)
        runner = RecoveryJob(tmp_path / "runner", "hang_in_a_runner", using=server_alias)
        coroutine.wait_for("started 1")
        runner.wait_for("started 1")
        wait_for_row_of_holder(runner.job)
        with worker("--poll", "0.1", **server_environment(server)):
            proxy.cut()
            end_sessions_at = time.monotonic()

            def has_taken_jobs_despite_ended_sessions():
                nonlocal end_sessions_at
                if time.monotonic() >= end_sessions_at:
                    query_column(server_alias, END_OTHER_SESSIONS)
                    end_sessions_at = time.monotonic() + 3
                return all(reload_job(each.job).attempt > 1 for each in (coroutine, runner))

            wait_until(has_taken_jobs_despite_ended_sessions)
            coroutine.wait_for("cancelled")
            wait_until(lambda: not is_alive(runner.pid))
            for each in (coroutine, runner):
                wait_for_state(each.job, JobState.SUCCEEDED)
                assert attempt_history(each.job)[0] == (1, "abandoned")


def job_of_vanished_worker(folder):
    """Return a job whose lease has run out unnoticed, and whose worker nobody knows to be dead."""
    with worker() as vanished:
        running = start_blocking_job(folder)
        kill_holder(vanished, running.job)
    move_holder_to_another_container(running.job)
    Job.objects.update(lease_expires_at=datetime.now(UTC) - timedelta(seconds=1))
    running.go()
    return running.job


def test_drain_waits_for_the_grace_and_runs_the_job_of_a_lapsed_lease(tmp_path):
    job = job_of_vanished_worker(tmp_path / "job")

    run_worker("--drain", overrides={"django_backwave.store.maintenance.lease_grace.GRACE_SECONDS": 3})

    assert attempt_history(job) == RAN_AGAIN


def test_workers_that_each_live_shorter_than_the_grace_end_a_lapsed_lease(tmp_path):
    job = job_of_vanished_worker(tmp_path / "job")

    wait_until(lambda: run_worker("--max-time", "4") and reload_job(job).job_state is JobState.SUCCEEDED)

    assert attempt_history(job) == RAN_AGAIN
