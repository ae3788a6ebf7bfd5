"""G2: a committed job reaches a terminal state as long as a worker serves its queue, whatever is killed."""

from __future__ import annotations

import random
import signal

import pytest
from django.db import transaction

from django_backwave.core.outcome import Released, Snoozed
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import TERMINAL, JobState
from django_backwave.models import Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.database.clock import add_seconds as later
from django_backwave.store.maintenance.expire import expire
from tests.support.factories import (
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
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
)
from tests.worker.overrides import QUICK_TAKEOVER
from tests.worker.support import (
    SHORT_LEASE,
    BlockingJob,
    attempt_history,
    reload_job,
    run_worker,
    wait_for_lease_expiry,
    worker,
)

pytestmark = [pytest.mark.guarantee("G2"), pytest.mark.django_db(transaction=True)]


def sweep_expired_leases(now=NOW):
    return expire(jitter=lambda: 0.0, using="default", now=now)


def test_the_job_of_a_worker_that_is_gone_comes_back_when_its_lease_is_over():
    job = job_with_expired_lease()

    [swept] = sweep_expired_leases()

    assert (swept.key, swept.state) == (job.key, JobState.READY)
    again = claim_again(job, worker="host:3:c")
    assert settle_reports(make_report(again), worker="host:3:c") == [SettleVerdict.APPLIED]
    assert job_row(job).state == JobState.SUCCEEDED


def test_sweep_ignores_an_unexpired_lease():
    job = claimed_job()

    assert sweep_expired_leases(now_plus(LEASE - 0.001)) == []
    assert job_row(job).state == JobState.RUNNING


def test_a_sweep_needs_no_handler_and_no_queue():
    """The row says it all, so that any worker sweeps the jobs of all."""
    job_with_expired_lease(name="a.module.that.is.gone", queue="served by nobody")

    assert len(sweep_expired_leases()) == 1


def test_rolled_back_claim_leaves_the_job_ready():
    job = ready_job()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        assert claim("default", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)
        raise ZeroDivisionError

    assert (job_row(job).state, job_row(job).attempt) == (JobState.READY, 0)


def test_claim_with_a_lost_reply_is_released_without_a_failure():
    job = claimed_job()

    assert release_unknown_leases([], worker=WORKER, using="default", now=NOW) == [job.key]
    assert (job_row(job).state, job_row(job).failures, attempt_outcomes(job)) == (JobState.READY, 0, [])


def test_resent_report_returns_applied_and_records_one_attempt():
    job = claimed_job()
    assert settle_reports(make_report(job)) == [SettleVerdict.APPLIED]

    assert settle_reports(make_report(job, sent_before=True)) == [SettleVerdict.APPLIED]
    assert attempt_outcomes(job) == [(1, "succeeded")]


@pytest.mark.parametrize("seed", range(5))
def test_every_job_reaches_a_terminal_state_despite_random_worker_deaths(seed):
    """Workers die after a claim, after the work, or hand back; then one more works on without a fault."""
    chance = random.Random(seed)
    jobs = [ready_job(max_attempts=chance.choice((1, 2, 9))) for _ in range(12)]
    now = NOW
    for step in range(60):
        now = later(now, chance.choice((1, 70)))
        sweep_expired_leases(now)
        for job in claim("default", 4, worker=f"host:{step}:x", lease=LEASE, using="default", now=now):
            fate = chance.choice(("dies", "dies", FAILED, Released(), Snoozed(1)))
            if fate != "dies" and job.attempt < 40:
                settle_reports(make_report(job, fate), worker=f"host:{step}:x", now=now)
    for _ in range(20):
        now = later(now, 200)
        sweep_expired_leases(now)
        for job in claim("default", 20, worker=WORKER, lease=LEASE, using="default", now=now):
            settle_reports(make_report(job, SUCCEEDED), now=now)
        if not Job.objects.exclude(state__in=TERMINAL).exists():
            break

    assert Job.objects.count() == len(jobs)
    assert {JobState(state) for state in Job.objects.values_list("state", flat=True)} <= TERMINAL


@pytest.mark.slow
def test_a_killed_workers_job_is_done_by_another(tmp_path):
    with worker(*SHORT_LEASE) as killed:
        held = BlockingJob(tmp_path / "job", "wait_in_first_attempt")
        held.wait_for(f"started 1 in {killed.pid}")
        killed.send(signal.SIGKILL)
        killed.wait()
    wait_for_lease_expiry(held.job)

    assert run_worker("--drain").code == 0
    assert reload_job(held.job).job_state is JobState.SUCCEEDED
    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.slow
def test_take_over_runs_a_killed_workers_job_without_waiting_for_its_lease(tmp_path):
    running = BlockingJob(tmp_path / "job")
    with worker("--lease", "3600") as killed:
        running.wait_for("started 1")
        killed.send(signal.SIGKILL)
    running.go()

    drain = run_worker("--take-over", "--drain", overrides=QUICK_TAKEOVER)

    assert drain.code == 0
    assert attempt_history(running.job) == [(1, "abandoned"), (2, "succeeded")]
