"""G6: the claim counts the attempt; a lapsed lease is a failure; failures bound the tries."""

from __future__ import annotations

import signal

import pytest

from django_backwave.core.outcome import Released, Snoozed, TimedOut, Unroutable
from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import cancel, requeue
from tests.support.factories import (
    ERROR,
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    attempt_outcomes,
    claim,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
)
from tests.support.processes import read_journal, wait_until
from tests.worker.support import end_lease, enqueue, reload_job, worker

pytestmark = [pytest.mark.guarantee("G6"), pytest.mark.django_db(transaction=True)]


def expire_and_sweep(job, at):
    """Let the lease of a job run out, and sweep it."""
    Job.objects.filter(pk=job.job_id).update(lease_expires_at=at)
    expire(jitter=lambda: 0.0, using="default", now=at)
    return job_row(job)


def test_claim_increments_the_attempt_number():
    job = ready_job()
    assert job_row(job).attempt == 0

    [taken] = claim("default", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)

    assert taken.attempt == job_row(job).attempt == 1
    assert attempt_outcomes(job) == [], "whose row is written with its outcome"


def test_requeue_does_not_reset_the_attempt_number():
    job = claimed_job(max_attempts=1)
    settle_reports(make_report(job, FAILED))
    requeue([job.job_id], using="default", now=NOW)
    assert (job_row(job).attempt, job_row(job).failures) == (1, 0)

    assert claim_again(job).attempt == 2


def test_attempt_number_increases_after_an_unstarted_job_is_released():
    job = claimed_job()
    release_unknown_leases([], worker=WORKER, using="default", now=NOW)

    assert claim_again(job).attempt == 2
    assert attempt_outcomes(job) == [], "a hand-back before the start leaves no row: numbers may have gaps"


@pytest.mark.parametrize(
    ("outcome", "failures"),
    [
        (FAILED, 1),
        (TimedOut(ERROR), 1),
        (Released(), 0),
        (Snoozed(1), 0),
        (Unroutable("no such name"), 0),
        (SUCCEEDED, 0),
    ],
    ids=["failed", "timed out", "released", "snoozed", "unroutable", "succeeded"],
)
def test_only_failed_and_timed_out_reports_count_as_failures(outcome, failures):
    job = claimed_job()

    settle_reports(make_report(job, outcome))

    assert job_row(job).failures == failures


def test_a_lapsed_lease_counts_as_a_failure():
    swept = expire_and_sweep(claimed_job(), NOW)

    assert (swept.state, swept.failures, swept.cause) == (JobState.READY, 1, "lease lapsed")
    assert attempt_outcomes(swept) == [(1, "abandoned")]


def test_a_job_that_is_abandoned_again_and_again_is_dead_lettered():
    job = claimed_job(max_attempts=2)
    expire_and_sweep(job, NOW)

    dead = expire_and_sweep(claim_again(job), now_plus(1))

    assert (dead.state, dead.failures) == (JobState.DEAD_LETTERED, 2)
    assert attempt_outcomes(job) == [(1, "abandoned"), (2, "abandoned")]


def test_the_first_abandonment_is_due_at_once_and_later_ones_back_off():
    job = claimed_job(max_attempts=9, backoff=Backoff(base=8, cap=100, jitter=0))

    assert expire_and_sweep(job, NOW).due_at == NOW
    assert expire_and_sweep(claim_again(job), NOW).due_at == now_plus(16), "the second failure of base 8"


def test_abandoned_attempt_after_a_cancel_is_recorded_and_cancels_the_job():
    job = claimed_job()
    cancel([job.job_id], using="default", now=NOW)

    assert (expire_and_sweep(job, NOW).state, attempt_outcomes(job)) == (
        JobState.CANCELLED,
        [(1, "abandoned")],
    )


@pytest.mark.slow
def test_a_job_that_kills_its_workers_ends_among_the_dead_letters(tmp_path):
    """Any worker sweeps any job, whatever queue it serves itself."""
    file = tmp_path / "journal"
    poison = enqueue("kill_own_process", file, max_attempts=2)
    with worker("--queue", "elsewhere"):
        for _ in range(2):
            with worker("--poll", "0.1", "--queue", "default") as victim:
                assert victim.wait() == -signal.SIGKILL
            end_lease(poison)
            wait_until(lambda: reload_job(poison).job_state is not JobState.RUNNING)

    assert (reload_job(poison).job_state, reload_job(poison).failures) == (JobState.DEAD_LETTERED, 2)
    assert read_journal(file) == ["started 1", "started 2"]
