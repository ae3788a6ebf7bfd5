"""Retries: a failure is tried again after a growing delay, as often as the job allows."""

from __future__ import annotations

import pytest

from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.outcome import Failed, Snoozed
from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.operate.actions import requeue
from tests.support.factories import (
    ERROR,
    FAILED,
    LEASE,
    NOW,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claim,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    settle_reports,
)
from tests.worker.support import attempt_history, enqueue, reload_job, run_worker, wait_for_state, worker

pytestmark = [pytest.mark.guarantee("retries"), pytest.mark.django_db(transaction=True)]


def collect_retry_delays(job, *, times, jitter=0.0):
    """Let a job fail again and again, and return after how many seconds it was due each time."""
    found, now = [], NOW
    for _ in range(times):
        settle_reports(make_report(job, FAILED, jitter=jitter), now=now)
        found.append((job_row(job).due_at - now).total_seconds())
        now = job_row(job).due_at
        job = claim_again(job, now=now)
    return found


def test_the_delay_doubles_up_to_its_cap():
    job = claimed_job(max_attempts=9, backoff=Backoff(base=8, cap=50, jitter=0))

    assert collect_retry_delays(job, times=5) == [8, 16, 32, 50, 50]


def test_jitter_varies_the_delay_within_bounds():
    backoff = Backoff(base=8, cap=50, jitter=0.5)
    low = collect_retry_delays(claimed_job(max_attempts=9, backoff=backoff), times=3, jitter=0.0)
    high = collect_retry_delays(claimed_job(max_attempts=9, backoff=backoff), times=3, jitter=0.999)

    assert low != high
    assert all(4 <= delay <= 50 for delay in low + high)


def test_a_retry_is_claimed_when_it_is_due_and_not_before():
    job = claimed_job(backoff=Backoff(base=8, cap=50, jitter=0))
    settle_reports(make_report(job, FAILED))

    assert claim(job.queue, 1, worker=WORKER, lease=LEASE, using="default", now=now_plus(7.999)) == []
    assert claim_again(job, now=now_plus(8)).attempt == 2


def test_the_last_failure_is_a_dead_letter_with_its_cause():
    job = claimed_job(max_attempts=2)
    settle_reports(make_report(job, FAILED))
    job = claim_again(job, now=now_plus(100))
    settle_reports(make_report(job, FAILED), now=now_plus(100))

    dead = job_row(job)
    assert (dead.state, dead.failures, dead.finished_at) == (JobState.DEAD_LETTERED, 2, now_plus(100))
    assert dead.cause == "ValueError: no stock"
    assert [(attempt.number, attempt.message) for attempt in attempts_of(job)] == [
        (1, "no stock"),
        (2, "no stock"),
    ]


def test_max_attempts_of_one_dead_letters_on_the_first_failure():
    job = claimed_job(max_attempts=1)
    settle_reports(make_report(job, FAILED))

    assert job_row(job).state == JobState.DEAD_LETTERED


def test_final_failure_dead_letters_despite_remaining_attempts():
    job = claimed_job(max_attempts=9)
    settle_reports(make_report(job, Failed(ERROR, final=True)))

    assert (job_row(job).state, job_row(job).failures) == (JobState.DEAD_LETTERED, 1)


def test_explicit_retry_delay_overrides_the_backoff():
    job = claimed_job(max_attempts=9)
    settle_reports(make_report(job, Failed(ERROR, delay=7.0)))

    assert job_row(job).due_at == now_plus(7)


@pytest.mark.parametrize("outcome", [Snoozed(0.0), Failed(ERROR, delay=0.0)], ids=["snooze", "failure"])
def test_no_delay_is_shorter_than_a_second(outcome):
    """A handler that always asks for nothing would keep its worker busy for nothing."""
    job = claimed_job(max_attempts=9)
    settle_reports(make_report(job, outcome))

    assert job_row(job).due_at == now_plus(1)


def test_repeated_snoozes_count_no_failure():
    job = claimed_job(max_attempts=1)
    for number in range(5):
        settle_reports(make_report(job, Snoozed(60)), now=now_plus(60 * number))
        job = claim_again(job, now=now_plus(60 * (number + 1)))

    assert (job_row(job).attempt, job_row(job).failures) == (6, 0)


@pytest.mark.parametrize(("reset", "state"), [(True, JobState.READY), (False, JobState.DEAD_LETTERED)])
def test_requeue_resets_failures_unless_reset_failures_is_false(reset, state):
    job = claimed_job(max_attempts=2)
    settle_reports(make_report(job, Failed(ERROR, final=True)))
    requeue([job.job_id], reset_failures=reset, using="default", now=NOW)
    job = claim_again(job)
    settle_reports(make_report(job, FAILED))

    assert (job_row(job).state, job_row(job).failures) == (state, 1 if reset else 2)


def test_the_newest_attempts_are_kept():
    job = claimed_job(max_attempts=10**6)
    for _ in range(KEPT_ATTEMPTS + 3):
        settle_reports(make_report(job, Snoozed(1)))
        Job.objects.filter(pk=job.job_id).update(due_at=NOW)
        job = claim_again(job)

    numbers = [number for number, _ in attempt_outcomes(job)]
    assert (len(numbers), numbers[-1]) == (KEPT_ATTEMPTS, KEPT_ATTEMPTS + 3)


@pytest.mark.slow
def test_worker_retries_until_max_attempts_then_dead_letters():
    job = enqueue("fail", "no stock", max_attempts=2, backoff=Backoff(base=1, cap=1, jitter=0))
    with worker("--poll", "0.1"):
        wait_for_state(job, JobState.DEAD_LETTERED)

    assert attempt_history(job) == [(1, "failed"), (2, "failed")]
    assert reload_job(job).cause == "ValueError: no stock"
    assert run_worker("--drain").code == 0
    assert reload_job(job).attempt == 2
