"""A worker's exit stops the process pools that jobs have kept, and leaves other child processes alone."""

import signal

import pytest

from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker.leftovers.support import (
    HANDLERS,
    WITH_WORKERS,
    enqueue,
    in_each_place,
    killing_afterwards,
    perform,
    worker,
)
from tests.worker.support import run_worker

pytestmark = [*WITH_WORKERS]

TERMINATION = "django_backwave.worker.processes.termination"

#: With these, an exit that waits for its deadline takes longer than any test waits.
ENDLESS_GRACE = {
    f"{TERMINATION}.EXIT_GRACE_SECONDS": 600.0,
    "django_backwave.features.runners.pool.EXIT_GRACE_SECONDS": 600.0,
}


def stop(process):
    """Stop a worker, without waiting for the end of its output, which its children may keep open."""
    process.send(signal.SIGTERM)
    wait_until(lambda: not process.running)
    assert process.code == 0


@in_each_place
def test_kept_process_pool_neither_delays_the_exit_nor_outlives_it(place):
    with (
        worker(overrides=ENDLESS_GRACE) as process,
        killing_afterwards(perform("keep_process_pool", place=place)) as pool_process,
    ):
        stop(process)

        assert not is_alive(pool_process)


def test_forked_runner_lets_its_process_pool_finish_its_work(tmp_path):
    with worker(overrides=ENDLESS_GRACE, BACKWAVE_TEST_RUNNER_START="fork") as process:
        pool_process = perform("leave_work_in_process_pool", tmp_path / "journal", place="runner")
        with killing_afterwards(pool_process):
            stop(process)

    assert read_journal(tmp_path / "journal") == ["done"]


def test_atexit_function_still_uses_a_thread_pool_after_process_pools_have_stopped(tmp_path):
    farewell = tmp_path / "farewell"
    with (
        worker(overrides=ENDLESS_GRACE, BACKWAVE_TEST_FAREWELL=str(farewell)) as process,
        killing_afterwards(perform("keep_process_pool")),
    ):
        stop(process)

    assert read_journal(farewell) == ["goodbye"]


@pytest.mark.parametrize("earlier_action", ["report_process_id", "keep_manager_and_close_process_pool"])
def test_atexit_function_still_uses_a_process_pool_if_no_job_has_kept_one(tmp_path, earlier_action):
    with worker(overrides=ENDLESS_GRACE) as process:
        perform(earlier_action)
        perform("use_process_pool_at_exit", tmp_path / "farewell")
        stop(process)

    assert read_journal(tmp_path / "farewell") == ["goodbye"]


@pytest.mark.parametrize("start", [["start_child_process", False], ["start_detached_program"]], ids=str)
def test_child_that_is_meant_to_outlive_the_worker_does_so(start):
    with (
        worker(overrides={f"{TERMINATION}.EXIT_GRACE_SECONDS": 1.0}) as process,
        killing_afterwards(perform(*start)) as child,
        killing_afterwards(perform("keep_process_pool")),
    ):
        stop(process)

        assert is_alive(child)


def test_busy_process_pool_does_not_keep_daemon_children_from_being_ended():
    with worker(overrides=ENDLESS_GRACE | {f"{TERMINATION}.POOL_SHARE_OF_GRACE": 0.0001}) as process:
        pool_process, daemon = perform("keep_busy_process_pool_and_daemon")
        with killing_afterwards(pool_process), killing_afterwards(daemon):
            process.send(signal.SIGTERM)

            wait_until(lambda: not is_alive(daemon))


def test_busy_process_pool_leaves_time_to_end_daemon_children_if_a_supervisor_waits(tmp_path):
    journal = tmp_path / "children"
    overrides = ENDLESS_GRACE | {"django_backwave.worker.worker.END_GRACE": 4.0}
    with worker("--processes", "1", "--shutdown-timeout", "0", overrides=overrides) as process:
        enqueue("wait_for_busy_process_pool", journal)
        wait_until(lambda: read_journal(journal))
        pool_process, daemon = map(int, read_journal(journal)[0].split())
        with killing_afterwards(pool_process), killing_afterwards(daemon):
            process.send(signal.SIGTERM)

            wait_until(lambda: not is_alive(daemon))


def test_worker_that_cannot_start_a_thread_stops_cleanly():
    with worker() as process:
        perform("make_thread_starts_fail")
        process.send(signal.SIGTERM)

        assert process.wait() == 0
        assert process.lines_with("action=worker_stopped")
        assert not process.lines_with("Traceback")


def test_drain_that_cannot_start_its_pruner_exits_cleanly():
    enqueue("make_thread_starts_fail")

    process = run_worker("--drain", "--schedules", **HANDLERS)

    assert process.code == 0, process
    assert process.lines_with("action=prune_failed")
