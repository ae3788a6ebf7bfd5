"""G3: no two workers hold a live lease on the same job."""

from __future__ import annotations

import signal
from collections import Counter

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.maintenance.expire import expire
from tests.store.races import race_in_rounds, rows_locked, run_concurrently
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    claim,
    claimed_job,
    job_row,
    now_plus,
    ready_job,
)
from tests.support.processes import read_journal, wait_until
from tests.worker.support import enqueue_many, worker

pytestmark = [pytest.mark.guarantee("G3"), pytest.mark.django_db(transaction=True)]


def claim_jobs(worker_name, limit=1, now=NOW, queue="default"):
    return claim(queue, limit, worker=worker_name, lease=LEASE, using="default", now=now)


def test_a_claimed_job_is_given_to_nobody_else():
    ready_job()

    assert len(claim_jobs(WORKER)) == 1
    assert claim_jobs(OTHER_WORKER) == []
    assert claim_jobs(WORKER) == [], "not to the same worker, either"


def test_expired_lease_is_claimable_only_after_the_sweep_as_a_new_attempt():
    job = claimed_job()
    end = now_plus(LEASE)
    assert claim_jobs(OTHER_WORKER, queue=job.queue, now=end) == [], "lapsed, and unswept"

    expire(jitter=lambda: 0.0, using="default", now=end)
    [again] = claim_jobs(OTHER_WORKER, queue=job.queue, now=end)

    assert (again.job_id, again.attempt) == (job.job_id, 2)
    assert job_row(job).worker == OTHER_WORKER


def test_many_workers_that_claim_at_once_share_the_jobs():
    """Each job is handed out once, and none is left over."""
    for _ in range(40):
        ready_job()

    def some(name):
        return lambda _: claim_jobs(name, 3)

    taken = race_in_rounds(5, *(some(f"host:{number}:x") for number in range(4)))
    keys = [job.key for rounds in taken for jobs in rounds for job in jobs]
    rest = [job.key for job in claim_jobs(WORKER, 100)]

    assert len(set(keys)) == len(keys)
    assert len(keys) + len(rest) == 40
    assert Job.objects.filter(state=JobState.RUNNING, attempt=1).count() == 40


def test_exactly_one_of_several_racing_workers_claims_a_job():
    for _ in range(5):
        job = ready_job()
        taken = run_concurrently(*(lambda name=f"host:{number}:x": claim_jobs(name) for number in range(4)))

        assert sorted(map(len, taken)) == [0, 0, 0, 1]
        assert job_row(job).attempt == 1


def test_a_sweep_and_claims_that_race_end_in_one_lease():
    for _ in range(5):
        job = claimed_job(now=now_plus(-LEASE), queue="one")
        run_concurrently(
            lambda: expire(jitter=lambda: 0.0, using="default", now=NOW),
            lambda: claim_jobs("host:8:x", queue="one"),
            lambda: claim_jobs("host:9:x", queue="one"),
        )
        claim_jobs(WORKER, queue="one")

        assert (job_row(job).state, job_row(job).attempt) == (JobState.RUNNING, 2)


@pytest.mark.needs("row_locks")
def test_claim_skips_a_locked_job_and_takes_the_next():
    """Also one that another claim, not yet committed, is about to take."""
    first, second = ready_job(), ready_job()

    with rows_locked(first):
        [taken] = claim_jobs(WORKER, 2)

    assert taken.job_id == second.pk


@pytest.mark.slow
def test_two_workers_run_every_job_once(tmp_path):
    file = tmp_path / "journal"
    with worker("--poll", "0.05") as one, worker("--poll", "0.05") as two:
        enqueue_many("write_to_journal", [(file, str(number)) for number in range(200)])
        wait_until(lambda: Job.objects.filter(state=JobState.SUCCEEDED).count() == 200)
        for process in (one, two):
            process.send(signal.SIGTERM)
            assert process.wait() == 0

    assert Counter(read_journal(file)) == {str(number): 1 for number in range(200)}
    assert Job.objects.filter(failures=0).count() == 200  # what one handed back unbegun has another number
