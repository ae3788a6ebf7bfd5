"""Handlers whose connections come from Django's pool."""

from __future__ import annotations

import json

import pytest

from django_backwave.core.states import JobState
from tests.worker.support import enqueue, outcomes, run_worker, started, wait_for_state, worker
from tests.worker.test_connections import crowd

pytestmark = [
    pytest.mark.process,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.only_on("postgres"),
]


def pool(options):
    return {"BACKWAVE_TEST_OPTIONS": json.dumps({"pool": options})}


def test_ten_handlers_share_the_default_pool_and_the_worker_says_what_to_set():
    jobs = [enqueue("look_up", "x", max_attempts=1) for _ in range(40)]

    process = run_worker("--drain", **pool(True))

    assert process.said("WARNING", "action=pool_too_small", "max_size=4", '{"max_size": 11}')
    assert [outcomes(job) for job in jobs] == [[(1, "succeeded")]] * 40


def test_threads_and_async_slots_share_a_pool_of_the_size_that_the_manual_names(tmp_path):
    jobs = crowd(tmp_path, ("in_thread", "on_loop"), 15)

    process = run_worker("--drain", BACKWAVE_TEST_MODULES="tests.worker.crowded", **pool({"max_size": 11}))

    assert not process.said("WARNING")
    assert [outcomes(job) for job in jobs] == [[(1, "succeeded")]] * 30


def test_a_time_out_is_a_failure_only_after_a_first_query(tmp_path):
    with worker("--poll", "0.1", **pool({"min_size": 1, "timeout": 5})) as process:
        held = started(tmp_path / "job", "hold_a_connection")
        begun = enqueue("write_elsewhere_then_look_up", max_attempts=1)
        waiting = [enqueue(handler, "x", max_attempts=1) for handler in ("look_up", "write_and_enqueue")]
        for job in waiting:
            process.wait_for("action=no_connection", f"job={job.pk}")
        assert "couldn't get a connection" in wait_for_state(begun, JobState.DEAD_LETTERED).cause
        held.go()

        assert [wait_for_state(job, JobState.SUCCEEDED).failures for job in waiting] == [0, 0]
