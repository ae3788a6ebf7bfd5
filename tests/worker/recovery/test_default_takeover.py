"""G2: without `--take-over`, a worker takes over only from one that is certainly dead."""

from __future__ import annotations

import os
import signal
from contextlib import nullcontext

import pytest
from django.db import connections

from django_backwave.core.states import JobState
from django_backwave.models import Worker
from tests.support.processes import is_alive, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import pgbouncer, query_column, server_environment
from tests.worker.overrides import QUICK_TAKEOVER
from tests.worker.recovery.support import (
    END_OTHER_SESSIONS,
    RecoveryJob,
    job_waiting_in_a_query,
    job_with_daemon,
    kill_holder,
    move_holder_to_another_container,
    only_on_linux,
    run_worker,
    wait_for_row_of_holder,
    worker,
)
from tests.worker.support import (
    attempt_history,
    freeze_with_live_lease,
    reload_job,
    start_blocking_job,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), only_on_linux]

#: A default lease that no pause of the machine outlasts.
LONG_DEFAULT = {"django_backwave.worker.maintenance.takeover.DEFAULT_LEASE_SECONDS": 3600}
LONG_LEASE = ("--lease", "3600")


def drain(**environment):
    """Run a drain, which waits for each lease that it shortens, and runs its job."""
    return run_worker("--drain", overrides=QUICK_TAKEOVER | LONG_DEFAULT, **environment)


def assert_drain_leaves_lease_alone(job, **environment):
    before = reload_job(job).lease_expires_at

    assert not drain(**environment).lines_with("action=taking_over")
    assert attempt_history(job) == []
    assert reload_job(job).lease_expires_at >= before


def test_job_of_a_killed_worker_runs_again_without_waiting_for_its_lease(tmp_path):
    with worker() as killed:
        running = start_blocking_job(tmp_path / "job")
        kill_holder(killed, running.job)
    running.go()

    with worker(overrides=QUICK_TAKEOVER) as successor:
        successor.wait_for("action=taking_over")
        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.parametrize(
    ("arguments", "options"),
    [(("--lease", "3601"), {}), (LONG_LEASE, {"lease_seconds": 3601})],
    ids=["worker", "job"],
)
def test_lengthened_lease_of_a_killed_worker_stays(tmp_path, arguments, options):
    with worker(*arguments) as killed:
        running = start_blocking_job(tmp_path / "job", **options)
        kill_holder(killed, running.job)

    assert_drain_leaves_lease_alone(running.job)


def test_lease_stays_if_its_worker_ran_in_another_container(tmp_path):
    with worker(*LONG_LEASE) as killed:
        running = start_blocking_job(tmp_path / "job")
        kill_holder(killed, running.job)
    move_holder_to_another_container(running.job)

    assert_drain_leaves_lease_alone(running.job)


def test_lease_stays_if_its_workers_row_has_no_scope_and_no_lease(tmp_path):
    with worker(*LONG_LEASE) as killed:
        running = start_blocking_job(tmp_path / "job")
        kill_holder(killed, running.job)
    Worker.objects.update(rules=None)

    assert_drain_leaves_lease_alone(running.job)


@pytest.mark.parametrize(
    ("handler", "runner_start"),
    [
        ("hang_beside_a_daemon", "fresh"),
        ("hang_beside_a_daemon_in_a_runner", "fresh"),
        ("hang_beside_a_daemon_in_a_runner", "fork"),
    ],
    ids=["thread", "runner", "forked runner"],
)
def test_job_is_taken_over_only_after_its_subprocess_has_ended(tmp_path, handler, runner_start):
    with (
        worker(*LONG_LEASE, BACKWAVE_TEST_RUNNER_START=runner_start) as killed,
        job_with_daemon(tmp_path / "job", handler) as running,
    ):
        kill_holder(killed, running.job)

        assert_drain_leaves_lease_alone(running.job)

        os.kill(running.pid, signal.SIGKILL)
        wait_until(lambda: not is_alive(running.pid))
        wait_until(lambda: drain() and attempt_history(running.job))  # a runner may need a moment to end

    assert attempt_history(running.job) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.only_on("postgres")  # MariaDB may end a lock wait whose client is gone
def test_job_is_taken_over_only_after_its_query_has_ended(tmp_path):
    with worker(*LONG_LEASE) as killed, job_waiting_in_a_query(tmp_path / "job") as running:
        kill_holder(killed, running.job)

        assert_drain_leaves_lease_alone(running.job)

    wait_until(lambda: drain() and attempt_history(running.job))

    assert attempt_history(running.job) == [(1, "abandoned"), (2, "succeeded")]


def test_frozen_worker_keeps_its_lease(tmp_path):
    with worker(*LONG_LEASE) as frozen:
        running = start_blocking_job(tmp_path / "job")
        wait_for_row_of_holder(running.job)
        freeze_with_live_lease(frozen, running.job)

        assert_drain_leaves_lease_alone(running.job)


@pytest.mark.only_on(
    "postgres", "mysql"
)  # the heartbeat may have the write lock when the handler takes the GIL
def test_worker_whose_handler_holds_the_gil_keeps_its_lease(tmp_path):
    os.mkfifo(tmp_path / "go")
    with worker(*LONG_LEASE):
        wait_until(Worker.objects.exists)
        running = RecoveryJob(tmp_path, "hold_the_gil")
        running.wait_for("started 1")

        assert_drain_leaves_lease_alone(running.job)

        (tmp_path / "go").write_text("!")
        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == [(1, "succeeded")]


def test_worker_keeps_its_lease_after_a_handlers_fork_has_ended(tmp_path):
    with worker(*LONG_LEASE):
        running = RecoveryJob(tmp_path / "job", "outlive_a_fork")
        running.wait_for("started 1")
        wait_for_row_of_holder(running.job)

        assert_drain_leaves_lease_alone(running.job)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("cause", ["proxy", "restart", "pgbouncer"])
def test_worker_without_a_session_keeps_its_lease(tmp_path, server, server_alias, cause):
    """The worker connects through a proxy that stays away, so that no renewal could undo a take-over."""
    pooler = pgbouncer(server, tmp_path, ignored="options", size=5)
    with (
        pooler if cause == "pgbouncer" else nullcontext(server.port) as port,
        Proxy(port) as proxy,
        worker(*LONG_LEASE, **server_environment(server, proxy.port)),
    ):
        running = start_blocking_job(tmp_path / "job", using=server_alias)
        wait_for_row_of_holder(running.job)
        proxy.cut()
        if cause == "restart":
            connections[server_alias].close()
            server.restart("immediate")
        else:
            query_column(server_alias, END_OTHER_SESSIONS)

        assert_drain_leaves_lease_alone(running.job, **server_environment(server))

        proxy.restore()
        running.go()
        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == [(1, "succeeded")]
