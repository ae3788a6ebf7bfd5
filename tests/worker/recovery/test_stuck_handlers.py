"""G11: a worker that exits with a stuck handler shortens that job's lease, if its exit ends all the code."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from django_backwave.worker.hand_on import LAST_LEASE_SECONDS
from tests.support.databases import child_environment
from tests.support.processes import WAIT_TIMEOUT, is_alive
from tests.worker.recovery.support import (
    RecoveryJob,
    job_waiting_in_a_query,
    job_with_daemon,
    only_on_linux,
    seconds_left,
    worker,
)
from tests.worker.support import attempt_history, reload_job, start_blocking_job

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), only_on_linux]

#: A default lease that outlasts the test, and times for the exit that a busy machine doesn't miss.
PATIENT_EXIT = {
    "django_backwave.worker.maintenance.takeover.DEFAULT_LEASE_SECONDS": 3600,
    "django_backwave.worker.processes.termination.EXIT_GRACE_SECONDS": 60,
    "django_backwave.worker.hand_on.WRITE_TIMEOUT_SECONDS": 60,
    "django_backwave.worker.hand_on.STATEMENT_WAIT_SECONDS": 30,
    "django_backwave.worker.hand_on.EXIT_DEADLINE_SECONDS": 60,
}


def impatient_worker(lease=3600, overrides=PATIENT_EXIT):
    return worker("--lease", str(lease), "--shutdown-timeout", "0", overrides=overrides)


def stop_worker(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def test_stuck_job_runs_again_after_the_exit_and_counts_no_failure(tmp_path):
    with impatient_worker() as old:
        stuck = start_blocking_job(tmp_path / "job")
        # This worker has no take-over to offer, because the old one's row is gone at its exit.
        with worker("--poll", "0.1"):
            old.send(signal.SIGTERM)
            stuck.wait_for("started 2")

            assert not is_alive(old.pid)

    assert old.code == 0
    assert attempt_history(stuck.job) == [(1, "released")]
    assert reload_job(stuck.job).failures == 0


@pytest.mark.parametrize(
    ("lease", "options"), [(3601, {}), (3600, {"lease_seconds": 3601})], ids=["worker", "job"]
)
def test_lengthened_lease_stays(tmp_path, lease, options):
    with impatient_worker(lease) as old:
        stuck = start_blocking_job(tmp_path / "job", **options)
        stop_worker(old)

    assert seconds_left(stuck.job) > 100 * LAST_LEASE_SECONDS


def test_lease_stays_while_a_subprocess_outlives_the_exit(tmp_path):
    with impatient_worker() as old, job_with_daemon(tmp_path / "job") as stuck:
        stop_worker(old)

        assert is_alive(stuck.pid)
        assert seconds_left(stuck.job) > 100 * LAST_LEASE_SECONDS


@pytest.mark.only_on("sqlite")
def test_no_subprocess_starts_after_the_lease_was_shortened(tmp_path):
    with impatient_worker() as old:
        stuck = RecoveryJob(tmp_path, "start_subprocesses_just_before_the_exit")
        stuck.wait_for("started 1")
        stop_worker(old)

    assert seconds_left(stuck.job) <= LAST_LEASE_SECONDS
    assert list(tmp_path.glob("*.ran")) == []


@pytest.mark.only_on("postgres", "mysql")
def test_lease_stays_while_a_query_outlives_the_exit(tmp_path):
    briefly = PATIENT_EXIT | {"django_backwave.worker.hand_on.STATEMENT_WAIT_SECONDS": 0.3}
    with impatient_worker(overrides=briefly) as old, job_waiting_in_a_query(tmp_path / "job") as stuck:
        stop_worker(old)

        assert seconds_left(stuck.job) > 100 * LAST_LEASE_SECONDS


def test_exit_deadline_ends_a_process_whose_gil_is_held():
    program = (
        "import ctypes, django; django.setup()\n"
        "from django_backwave.worker.processes.termination import set_exit_deadline\n"
        "set_exit_deadline(0.1); ctypes.PyDLL(None).sleep(3600)"
    )

    ended = subprocess.run(
        [sys.executable, "-c", program],
        env=child_environment(),
        capture_output=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )

    assert (ended.returncode, ended.stderr) == (1, b"")
