"""Expiry: a job that has not started by its time is cancelled, and never runs late."""

from __future__ import annotations

import pytest

from django_backwave.core.outcome import Released
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.maintenance.expire import expire_waiting
from django_backwave.store.operate.actions import requeue
from tests.support import factories
from tests.support.factories import (
    LEASE,
    NOW,
    WORKER,
    attempt_outcomes,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
)
from tests.support.processes import read_journal
from tests.worker.support import enqueue, reload_job, run_worker

pytestmark = [pytest.mark.guarantee("expiry"), pytest.mark.django_db(transaction=True)]


def claim_jobs(now):
    return factories.claim("default", 9, worker=WORKER, lease=LEASE, using="default", now=now)


def test_claim_cancels_expired_jobs_and_takes_the_others():
    late, other = ready_job(expires=10.0), ready_job()

    [taken] = claim_jobs(now_plus(10))

    assert taken.job_id == other.pk
    assert (job_row(late).state, job_row(late).cause, job_row(late).finished_at) == (
        JobState.CANCELLED,
        "expired",
        now_plus(10),
    )
    assert (job_row(late).attempt, attempt_outcomes(late)) == (0, [])


def test_job_claimed_just_before_expiry_may_finish_after_it():
    job = ready_job(expires=10.0)

    [taken] = claim_jobs(now_plus(9.999))
    assert expire_waiting(using="default", now=now_plus(20)) == []
    settle_reports(make_report(taken), now=now_plus(20))

    assert job_row(job).state == JobState.SUCCEEDED


@pytest.mark.parametrize("state", [JobState.READY, JobState.WAITING], ids=str)
def test_sweep_cancels_expired_jobs_that_are_not_claimable(state):
    """It is due only later, or its queue has no worker, or it waits."""
    job = ready_job(expires=10.0, queue="nobody's", state=state.value)
    Job.objects.filter(pk=job.pk).update(due_at=now_plus(3600))
    assert expire_waiting(using="default", now=now_plus(9.999)) == []

    [late] = expire_waiting(using="default", now=now_plus(10))

    assert (late.job_id, job_row(job).state, job_row(job).cause) == (job.pk, JobState.CANCELLED, "expired")


def test_job_without_expiry_does_not_count_against_the_sweep_limit():
    ready_job()
    late = ready_job(expires=10.0)

    assert [each.job_id for each in expire_waiting(limit=1, using="default", now=now_plus(10))] == [late.pk]


def test_job_released_after_its_expiry_is_cancelled():
    job = claimed_job(queue="default", expires=10.0)
    settle_reports(make_report(job, Released()), now=now_plus(11))

    assert claim_jobs(now_plus(11)) == []
    assert job_row(job).state == JobState.CANCELLED


def test_requeued_expired_job_can_be_claimed():
    job = ready_job(expires=10.0)
    claim_jobs(now_plus(10))
    requeue([job.pk], using="default", now=now_plus(20))

    assert [each.job_id for each in claim_jobs(now_plus(20))] == [job.pk]


@pytest.mark.slow
def test_worker_cancels_an_expired_job_without_calling_its_handler(tmp_path):
    late = enqueue("write_to_journal", tmp_path / "journal", "late", expires=NOW)

    process = run_worker("--drain")

    assert (process.code, reload_job(late).job_state, read_journal(tmp_path / "journal")) == (
        0,
        JobState.CANCELLED,
        [],
    )
    assert process.lines_with("action=job_expired", str(late.pk))
