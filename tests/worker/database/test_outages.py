"""A database that is locked, restarted, cut off or silent under a working worker."""

from __future__ import annotations

import signal
import threading
from collections import Counter

import pytest
from django.db import connections, transaction

from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from django_backwave.worker.processes import dead_workers
from django_backwave.worker.processes.dead_workers import DeadWorkers
from tests.store.races import has_lock_waiters, rows_locked
from tests.support.factories import second_connection
from tests.support.processes import WAIT_TIMEOUT, read_journal, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import (
    server_environment,
)
from tests.worker.overrides import LONG_TIMEOUTS, QUICK_WATCHDOG
from tests.worker.support import (
    SHORT_LEASE,
    attempt_history,
    enqueue,
    enqueue_many,
    reload_job,
    start_blocking_job,
    wait_for_lease_expiry,
    wait_for_renewal,
    wait_for_state,
    worker,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


# Somebody else's locks.


@pytest.mark.only_on("postgres", "mysql")
def test_a_row_that_is_locked_delays_only_itself(tmp_path):
    """The other jobs' heartbeats go on, and the rest of its batch is written."""
    with worker("--poll", "0.1") as process:
        blocked = start_blocking_job(tmp_path / "blocked")
        other = start_blocking_job(tmp_path / "other")
        with rows_locked(blocked.job):
            wait_for_renewal(other.job)
            wait_for_renewal(other.job)
            blocked.go()
            other.go()
            wait_for_state(other.job, JobState.SUCCEEDED)
            assert reload_job(blocked.job).job_state is JobState.RUNNING
        row = wait_for_state(blocked.job, JobState.SUCCEEDED)
        process.wait_for(f"job={blocked.job.pk}", "outcome=succeeded")

    assert (row.attempt, attempt_history(row)) == (1, [(1, "succeeded")])
    assert not process.lines_with("action=database_trouble")


@pytest.mark.only_on("sqlite")
def test_a_database_that_somebody_locks_for_long_loses_no_result(tmp_path):
    """SQLite has one lock for all. Outcomes are kept until it is free."""
    with worker("--poll", "0.1", "--lease", "2") as process:
        held = start_blocking_job(tmp_path / "job", lease_seconds=30.0)
        with second_connection() as other, transaction.atomic(using=other):
            held.go()
            process.wait_for("action=database_trouble", "command=Settle", "database is locked")
        row = wait_for_state(held.job, JobState.SUCCEEDED)

    assert (row.attempt, attempt_history(row)) == (1, [(1, "succeeded")])


@pytest.mark.only_on("postgres")
def test_long_lock_on_the_attempt_table_loses_no_result(tmp_path):
    """A migration that builds an index, say. The heartbeat goes on, so the job is still the worker's."""
    with worker("--poll", "0.1", "--lease", "2") as process:
        held = start_blocking_job(tmp_path / "job", lease_seconds=5.0)
        with second_connection() as other, transaction.atomic(using=other):
            with connections[other].cursor() as cursor:
                cursor.execute(f"LOCK TABLE {Attempt._meta.db_table} IN SHARE MODE")
            held.go()
            wait_until(lambda: len(process.lines_with("action=database_trouble", "command=Settle")) >= 5)
            wait_for_renewal(held.job)
        row = wait_for_state(held.job, JobState.SUCCEEDED)

    assert (row.attempt, attempt_history(row)) == (1, [(1, "succeeded")])


@pytest.mark.only_on("postgres")
def test_shutdown_stops_handlers_while_the_job_table_is_locked(tmp_path):
    """G11: the poller waits for an answer, longer than the test would, and the time to stop in is running."""
    arguments = ("--poll", "0.1", "--shutdown-timeout", "1", "--lease", "1200")
    with worker(*arguments, overrides=LONG_TIMEOUTS) as process:
        held = start_blocking_job(tmp_path / "job", "wait_for_go_file_or_stop")
        with second_connection() as other, transaction.atomic(using=other):
            with connections[other].cursor() as cursor:
                cursor.execute(f"LOCK TABLE {Job._meta.db_table}")
            wait_until(has_lock_waiters)
            process.send(signal.SIGTERM)
            assert process.wait() == 0

    assert process.lines_with("action=worker_stopped", "stuck=0"), str(process)
    assert reload_job(held.job).job_state is JobState.RUNNING  # nobody could write that it was handed back


# A server of these tests' own, that they may stop.


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_a_server_that_restarts_under_a_worker_loses_nothing(tmp_path, server, server_alias, mode):
    """G2: results are kept and written as soon as it is back. "immediate" is a crash."""
    file = tmp_path / "journal"
    with worker("--poll", "0.1", **server_environment(server)) as process:
        held = start_blocking_job(tmp_path / "job", using=server_alias)
        connections[server_alias].close()
        server.stop(mode)
        held.go()
        process.wait_for("action=database_trouble")
        server.start()

        row = wait_for_state(held.job, JobState.SUCCEEDED)
        assert (row.attempt, attempt_history(row)) == (1, [(1, "succeeded")])
        after = enqueue("write_to_journal", file, "after", using=server_alias)
        wait_for_state(after, JobState.SUCCEEDED)
        process.wait_for("action=database_back")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert read_journal(file) == ["after"]
    assert not process.lines_with("Traceback")


@pytest.mark.only_on("postgres")
def test_a_worker_that_is_cut_off_for_longer_than_its_lease_goes_on_afterwards(
    tmp_path, server, server_alias
):
    """G2, G4, G9: its handler learns that the lease is lost, its late result is refused, nothing is lost."""
    file = tmp_path / "journal"
    with (
        Proxy(server.port) as proxy,
        worker(*SHORT_LEASE, **server_environment(server, proxy.port)) as process,
    ):
        held = start_blocking_job(tmp_path / "job", "wait_for_lost_lease", using=server_alias)
        proxy.cut()
        enqueue_many("write_to_journal", [(file, str(number)) for number in range(20)], using=server_alias)
        held.wait_for("ended 1")
        process.wait_for("action=database_trouble")
        process.wait_for("action=heartbeat_failed")
        wait_for_lease_expiry(held.job)
        held.go()
        proxy.restore()

        wait_for_state(held.job, JobState.SUCCEEDED)
        process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale")
        wait_until(lambda: len(read_journal(file)) == 20)

    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]
    assert Counter(read_journal(file)) == {str(number): 1 for number in range(20)}


@pytest.mark.only_on("postgres")
def test_a_worker_whose_connections_fall_silent_stops_its_handlers_by_its_own_clock(
    tmp_path, server, server_alias
):
    """G9, G10: nobody answers, and nobody tells; afterwards it goes on by itself."""
    with (
        Proxy(server.port) as proxy,
        worker(*SHORT_LEASE, **server_environment(server, proxy.port)) as process,
    ):
        held = start_blocking_job(tmp_path / "job", "wait_for_lost_lease", using=server_alias)
        proxy.hold()
        held.wait_for("ended 1")
        wait_for_lease_expiry(held.job)
        held.go()
        proxy.restore()

        row = wait_for_state(held.job, JobState.SUCCEEDED)
        process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale")

    assert attempt_history(row) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.only_on("postgres")
def test_worker_replaces_unresponsive_connections(server, server_alias):
    """The network takes what is sent, so that no timeout of the client's side would ever end the wait."""
    with (
        Proxy(server.port) as proxy,
        worker(
            *("--poll", "0.1", "--lease", "1"),
            overrides=QUICK_WATCHDOG,
            **server_environment(server, proxy.port),
        ) as process,
    ):
        process.wait_for("action=worker_started")
        wait_for_state(
            enqueue("write_to_journal", "/dev/null", "before", using=server_alias), JobState.SUCCEEDED
        )
        proxy.freeze()

        wait_for_state(
            enqueue("write_to_journal", "/dev/null", "after", using=server_alias), JobState.SUCCEEDED
        )
        process.wait_for("action=connection_silent", "thread=poller")


@pytest.mark.only_on("postgres")
def test_supervisor_times_out_an_unresponsive_connection(server, server_alias, monkeypatch, caplog):
    """Else it would never settle a dead child any more."""
    monkeypatch.setattr(dead_workers, "UNRESPONSIVE_SECONDS", 0.5)
    with Proxy(server.port) as proxy:
        connections[server_alias].settings_dict |= {"PORT": str(proxy.port)}
        left = DeadWorkers(using=server_alias, lease=60.0, jitter=lambda: 0.0)
        left.add("host:1:dead", 0.0, ordered=False)
        proxy.swallow(b"BEGIN", after=b"", forward=True)
        answer = threading.Timer(WAIT_TIMEOUT, proxy.restore)
        answer.start()
        left.end_due_leases(0.0)
        waited = not answer.is_alive()
        answer.cancel()

    assert not waited
    assert "action=database_trouble command=settle_dead" in caplog.text
