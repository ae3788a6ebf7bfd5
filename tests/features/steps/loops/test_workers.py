"""Real workers are killed and stopped in the middle of a loop."""

import signal

import pytest

from django_backwave import operations
from django_backwave.core.states import JobState
from tests.features.steps.loops.support import balances, create_accounts
from tests.features.steps.loops.worker_support import (
    enqueue_loop,
    finish_loop,
    kill_worker_at_account,
    loop_worker,
    wait_for_account,
)
from tests.worker import support

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

HANDLERS = ["in_thread", "in_process", "in_coroutine"]


@pytest.mark.parametrize("handler", ["in_process", "in_coroutine"])
def test_a_killed_atomic_loop_writes_each_row_once(tmp_path, handler):
    create_accounts(12)
    job = enqueue_loop(handler, tmp_path, stops=[7], atomic=True)

    kill_worker_at_account(job, tmp_path, 7)

    assert (finish_loop(job), balances()) == (12, [1] * 12)


def test_a_killed_plain_loop_repeats_at_most_the_current_batch(tmp_path):
    create_accounts(12)
    job = enqueue_loop("in_thread", tmp_path, stops=[7], atomic=False)

    kill_worker_at_account(job, tmp_path, 7)

    assert finish_loop(job) == 12
    assert balances() in [[1] * (7 - repeats) + [2] * repeats + [1] * 5 for repeats in (1, 2, 3, 4)]


@pytest.mark.parametrize("handler", HANDLERS)
def test_a_shutdown_commits_the_current_row_and_counts_no_failure(tmp_path, handler):
    create_accounts(12)
    job = enqueue_loop(handler, tmp_path, stops=[6], atomic=True)

    with loop_worker() as process:
        wait_for_account(tmp_path, 6)
        process.send(signal.SIGTERM)
        released = support.wait_for_state(job, JobState.READY)

    assert (released.failures, balances()) == (0, [1] * 6 + [0] * 6)
    assert (finish_loop(job), balances()) == (12, [1] * 12)


@pytest.mark.parametrize("handler", HANDLERS)
def test_a_cancel_stops_after_the_current_row_and_a_requeue_continues(tmp_path, handler):
    create_accounts(12)
    job = enqueue_loop(handler, tmp_path, stops=[6], atomic=False)

    with loop_worker():
        wait_for_account(tmp_path, 6)
        operations.cancel([job.pk])
        cancelled = support.wait_for_state(job, JobState.CANCELLED)

    assert (cancelled.failures, balances()) == (0, [1] * 6 + [0] * 6)
    operations.requeue([job.pk])
    assert (finish_loop(job), balances()) == (12, [1] * 12)
