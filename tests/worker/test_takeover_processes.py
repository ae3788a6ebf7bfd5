"""`--take-over` among real workers. Their leases last far longer than any test waits."""

import os
import signal

import pytest

from django_backwave.core.states import JobState
from django_backwave.worker.runtime import local_process_id
from tests.worker.overrides import QUICK_TAKEOVER
from tests.worker.support import (
    attempt_history,
    enqueue,
    freeze_with_live_lease,
    reload_job,
    run_worker,
    start_blocking_job,
    wait_for_renewal,
    wait_for_state,
    worker,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.repeat_on("postgres", "mysql"),
]

TAKE_OVER = ("--take-over", "--lease", "3600")


def test_restarted_supervisors_workers_take_over_from_the_killed_ones(tmp_path):
    with worker(*TAKE_OVER, "--processes", "2", "--concurrency", "1") as old:
        running = [start_blocking_job(tmp_path / name) for name in "ab"]
        children = [local_process_id(reload_job(each.job).worker) for each in running]
        for pid in [old.pid, *children]:
            os.kill(pid, signal.SIGKILL)

    with worker(*TAKE_OVER, "--processes", "2", overrides=QUICK_TAKEOVER):
        for each in running:
            each.go()
            wait_for_state(each.job, JobState.SUCCEEDED)
            assert attempt_history(each.job) == [(1, "abandoned"), (2, "succeeded")]


def test_deploy_that_starts_the_new_worker_first_repeats_a_stuck_job_without_a_failure(tmp_path):
    with worker(*TAKE_OVER, "--shutdown-timeout", "0", "--queue", "default") as old:
        stuck = start_blocking_job(tmp_path / "stuck")
        with worker(*TAKE_OVER, overrides=QUICK_TAKEOVER) as new:
            (tmp_path / "go").touch()
            wait_for_state(enqueue("wait_for_go_file", tmp_path, queue="new"), JobState.SUCCEEDED)
            assert not new.lines_with("action=taking_over")

            old.send(signal.SIGTERM)
            stuck.wait_for("started 2")

    assert attempt_history(stuck.job) == [(1, "released")]
    assert reload_job(stuck.job).failures == 0


def test_frozen_neighbour_keeps_its_full_lease(tmp_path):
    with worker(*TAKE_OVER) as neighbour:
        running = start_blocking_job(tmp_path / "job")
        wait_for_renewal(running.job)
        freeze_with_live_lease(neighbour, running.job)

        drain = run_worker(*TAKE_OVER, "--drain")

        assert drain.code == 0
        assert not drain.lines_with("action=taking_over")
        neighbour.send(signal.SIGCONT)
        running.go()
        wait_for_state(running.job, JobState.SUCCEEDED)

    assert attempt_history(running.job) == [(1, "succeeded")]


def test_living_worker_in_a_container_with_the_same_host_name_loses_nothing(tmp_path):
    time_to_renew = {"django_backwave.worker.maintenance.takeover.SHORTENED_LEASE_SECONDS": 600}
    with worker("--lease", "3600", BACKWAVE_TEST_MODULES="tests.worker.other_container"):
        running = start_blocking_job(tmp_path / "job")

        with worker(*TAKE_OVER, overrides=time_to_renew) as new:
            new.wait_for("action=takeover_withdrawn")
            wait_for_renewal(running.job)
            running.go()
            wait_for_state(running.job, JobState.SUCCEEDED)

    assert len(new.lines_with("action=taking_over")) <= 1  # none if the heartbeat had locked the row
    assert attempt_history(running.job) == [(1, "succeeded")]
