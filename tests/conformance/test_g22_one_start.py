"""G22: a deploy doesn't start a handler with max_attempts=1 again, in any kind of worker."""

import signal

import pytest

from django_backwave.core.outcome import CUT_OFF_MESSAGE
from django_backwave.core.states import JobState
from django_backwave.monitoring.why import why
from tests.worker.support import (
    BlockingJob,
    attempt_history,
    end_lease,
    enqueue,
    reload_job,
    run_worker,
    start_blocking_job,
    worker,
)

pytestmark = [pytest.mark.guarantee("G22"), pytest.mark.django_db(transaction=True), pytest.mark.slow]

STOPS_AT_ONCE = ("--poll", "0.1", "--shutdown-timeout", "0")

#: For handlers that ignore a stop, and would only use up the time that they get to obey it.
NO_GRACE = {"BACKWAVE_TEST_STOP_GRACE": "0"}

in_each_kind_of_worker = pytest.mark.parametrize(
    "flags",
    [
        pytest.param((), id="plain"),
        pytest.param(("--processes", "1"), id="processes"),
        pytest.param(("--with", "sleep 3600"), id="with"),
    ],
)


def start_jobs(folder, handlers, **options):
    jobs = {handler: BlockingJob(folder / handler, handler, **options) for handler in handlers}
    for each in jobs.values():
        each.wait_for("started 1")
    return jobs


def stop(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def finish_with_the_next_worker(jobs):
    for each in jobs:
        each.go()
        if reload_job(each.job).job_state is JobState.RUNNING:
            end_lease(each.job)
    assert run_worker("--drain").code == 0


def count_starts(held):
    return sum(line.startswith("started") for line in held.journal)


@in_each_kind_of_worker
def test_cut_off_handler_is_dead_lettered_unless_it_ends_its_attempt_itself(tmp_path, flags):
    with worker(*STOPS_AT_ONCE, *flags, BACKWAVE_TEST_STOP_GRACE="6") as stopping:
        cut_off = start_jobs(
            tmp_path,
            ["wait_for_go_file", "wait_for_go_file_in_a_runner", "await_go_file"],
            max_attempts=1,
        )
        obedient = start_jobs(tmp_path, ["wait_for_go_file_or_stop", "await_go_file_or_stop"], max_attempts=1)
        snoozing = start_blocking_job(tmp_path / "snoozing", "await_go_file_or_snooze", max_attempts=1)
        repeatable = start_blocking_job(tmp_path / "repeatable", max_attempts=2)
        stop(stopping)

    finish_with_the_next_worker([*cut_off.values(), *obedient.values(), repeatable])

    assert attempt_history(snoozing.job) == [(1, "snoozed")]
    for handler, held in cut_off.items():
        row = reload_job(held.job)
        assert (row.job_state, count_starts(held)) == (JobState.DEAD_LETTERED, 1), handler
        assert CUT_OFF_MESSAGE in row.cause, handler
        assert "its worker shut down" in str(why(row.pk)), handler
    for handler, held in [*obedient.items(), ("repeatable", repeatable)]:
        row = reload_job(held.job)
        assert (row.job_state, row.failures, count_starts(held)) == (JobState.SUCCEEDED, 0, 2), handler


def test_supervisor_reports_the_dead_letter_without_waiting_for_the_lease(tmp_path):
    with worker(*STOPS_AT_ONCE, "--processes", "1", "--concurrency", "1", **NO_GRACE) as stopping:
        held = start_blocking_job(tmp_path / "job", max_attempts=1)
        unstarted = enqueue("wait_for_go_file", tmp_path, max_attempts=1)
        stop(stopping)

    assert attempt_history(held.job) == [(1, "abandoned")]
    assert stopping.lines_with("ERROR", f"job={held.job.pk}", CUT_OFF_MESSAGE)
    assert (reload_job(unstarted).job_state, reload_job(unstarted).failures) == (JobState.READY, 0)


@pytest.mark.parametrize("handler", ["wait_for_go_file_atomically", "wait_for_go_file_in_a_step"])
def test_supervisor_hands_back_a_job_that_is_atomic_or_has_steps(tmp_path, handler):
    with worker(*STOPS_AT_ONCE, "--processes", "1", **NO_GRACE) as stopping:
        held = start_blocking_job(tmp_path / "job", handler, max_attempts=1)
        stop(stopping)

    finish_with_the_next_worker([held])

    assert attempt_history(held.job) == [(1, "released"), (2, "succeeded")]


def test_handler_whose_subprocess_got_the_stop_signal_is_dead_lettered(tmp_path):
    with worker("--poll", "0.1") as stopping:
        held = start_blocking_job(tmp_path / "job", "lose_subprocess_after_go_file", max_attempts=1)
        stopping.send(signal.SIGTERM)
        stopping.wait_for("action=worker_stopping")
        held.go()
        assert stopping.wait() == 0

    row = reload_job(held.job)
    assert (row.job_state, row.cause) == (JobState.DEAD_LETTERED, f"Stopped: {CUT_OFF_MESSAGE}")
