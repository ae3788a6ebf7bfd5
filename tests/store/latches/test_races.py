"""Threads that really race. BACKWAVE_TEST_ROUNDS=500 asks for more."""

import os
from threading import Barrier

import pytest

from django_backwave import JobState
from django_backwave.core.protocol import SettleVerdict
from django_backwave.models import Job
from django_backwave.store.database import failpoint
from django_backwave.store.latches import queries
from tests.store.latches.support import (
    claim,
    enqueue_job,
    enqueue_jobs,
    job_states,
    settle_job,
    start_job,
    sweep,
)
from tests.store.races import WAIT_TIMEOUT, race_in_rounds, run_concurrently, settle_with_retries
from tests.support.factories import FAILED, make_report, settle_reports

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres", "mysql")]

ROUNDS = int(os.environ.get("BACKWAVE_TEST_ROUNDS", "25"))


@pytest.mark.slow
def test_child_is_unblocked_when_its_two_parents_finish_concurrently():
    for pair in zip(
        enqueue_jobs(ROUNDS, queue_name="left"), enqueue_jobs(ROUNDS, queue_name="right"), strict=True
    ):
        enqueue_job(pair)
    left, right = claim("left", ROUNDS), claim("right", ROUNDS)

    race_in_rounds(ROUNDS, lambda number: settle_job(left[number]), lambda number: settle_job(right[number]))
    sweep()

    assert Job.objects.filter(state=JobState.READY).count() == ROUNDS


def test_without_the_child_lock_concurrent_parents_leave_the_child_waiting(monkeypatch):
    child, both = enqueue_job(enqueue_jobs(2)), Barrier(2)
    monkeypatch.setattr(queries, "lock_skipping_locked", queries.states_by_id)
    monkeypatch.setitem(failpoint._armed, "unblock: children freed", lambda: both.wait(WAIT_TIMEOUT))

    run_concurrently(*(lambda job=job: settle_job(job) for job in claim("default", 2)))
    sweep()

    assert job_states(child) == "waiting"


@pytest.mark.slow
def test_child_enqueued_while_its_parent_runs_and_finishes_is_unblocked():
    parents = [enqueue_job() for _ in range(ROUNDS)]

    def work(number):
        while not (jobs := claim(parents[number].task.queue_name)):
            pass
        settle_with_retries(make_report(jobs[0]), now=None)

    race_in_rounds(
        ROUNDS,
        work,
        lambda number: [enqueue_job(parents[number]) for _ in range(2)],
        lambda _: sweep(),
        lambda _: sweep(),
    )
    sweep()

    assert Job.objects.filter(state=JobState.READY).count() == 2 * ROUNDS


def test_retried_report_is_stale_if_another_outcome_was_recorded():
    job = start_job(enqueue_job())
    settle_job(job)

    assert settle_reports(make_report(job, FAILED, passed_over=True), now=None) == [SettleVerdict.STALE]
