"""Jobs that have not started in time: CANCELLED without running, by claims and by the sweep."""

from __future__ import annotations

from datetime import timedelta
from itertools import chain

import pytest
from django.db import connection, transaction

from django_backwave.core.actions import CancelResult, RequeueResult
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store import engines
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.enqueue.enqueue import insert_many, insert_one
from django_backwave.store.maintenance.expire import expire_waiting
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.portable import claim as portable
from tests.store.races import needs_row_locks, race_in_rounds, rows_locked, run_behind_transaction
from tests.support.factories import (
    FAILED,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    new_job,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)


def claim(queue="default", limit=100, *, worker=WORKER, using="default", now=NOW):
    return store_claim(ClaimRequest(queue, limit, limit, 60), worker=worker, using=using, now=now)


def sweep(limit=100, *, using="default", now=NOW):
    return expire_waiting(limit=limit, using=using, now=now)


def job_id_set(rows):
    return {each.job_id for each in rows}


def assert_expired(job, **columns):
    """Assert that a job was cancelled for being late, and that nothing of an attempt was written."""
    ended = job_row(job)
    expected = {
        "state": JobState.CANCELLED,
        "cause": "expired",
        "worker": "",
        "lease_expires_at": None,
        "cancel_requested_at": None,
        **columns,
    }
    assert {name: getattr(ended, name) for name in expected} == expected
    assert ended.finished_at is not None


# Enqueue.


def test_expires_datetime_is_stored_unchanged():
    job = new_job(expires=now_plus(90))
    insert_one(job, using="default", now=NOW)

    assert job_row(job).expires_at == now_plus(90)


@pytest.mark.parametrize("insert", [insert_one, lambda job, **options: insert_many([job], **options)])
def test_expires_in_seconds_counts_from_the_enqueue_time(insert):
    """G10."""
    virtual, real = new_job(expires=90.0), new_job(expires=90.0)
    insert(virtual, using="default", now=NOW)
    insert(real, using="default")

    assert (job_row(virtual).enqueued_at, job_row(virtual).expires_at) == (NOW, now_plus(90))
    assert job_row(real).expires_at - job_row(real).enqueued_at == timedelta(seconds=90)


def test_job_without_expires_never_expires():
    job = ready_job()

    assert job_row(job).expires_at is None
    assert sweep(now=now_plus(10**8)) == []
    assert job_id_set(claim(now=now_plus(10**8)).jobs) == {job.pk}


# Claims.


def test_claim_cancels_an_expired_job_without_an_attempt():
    """It never runs: no attempt, no lease, no history."""
    job = ready_job(expires_at=NOW, attempt=4, failures=2, started_at=now_plus(-50), progress=[7])

    taken = claim()

    assert taken.jobs == []
    assert [(late.job_id, late.name) for late in taken.expired] == [(job.pk, job.name)]
    assert_expired(job, attempt=4, failures=2, finished_at=NOW, started_at=now_plus(-50), due_at=NOW)
    assert attempts_of(job) == []


def test_job_is_claimable_a_microsecond_before_its_expiry():
    job = ready_job(expires_at=now_plus(0.000001))

    assert job_id_set(claim().jobs) == {job.pk}
    assert job_row(job).expires_at == now_plus(0.000001)


def test_expiry_uses_the_database_clock_by_default():
    """G10."""
    late, early = new_job(expires=-5.0), new_job(expires=60.0)
    insert_one(late, using="default"), insert_one(early, using="default")

    taken = claim(now=None)

    assert (job_id_set(taken.jobs), job_id_set(taken.expired)) == ({early.id}, {late.id})
    assert_expired(late)
    assert job_row(late).finished_at >= job_row(late).expires_at


def test_expired_jobs_count_towards_the_claim_limit():
    """A claim goes in the queue's order, and does not step over them: the worker knows there may be more."""
    jobs = [
        ready_job(priority=9 - number, expires_at=now_plus(-1) if number % 2 else None) for number in range(6)
    ]

    taken = claim(limit=4)

    assert [job.job_id for job in taken.jobs] == [jobs[0].pk, jobs[2].pk]
    assert job_id_set(taken.expired) == {jobs[1].pk, jobs[3].pk}
    assert [job_row(job).job_state for job in jobs[4:]] == [JobState.READY] * 2


def test_a_job_that_is_not_due_yet_is_left_to_the_sweep():
    job = ready_job(run_after=now_plus(60), expires_at=now_plus(-1))

    assert claim() == ClaimResult([], [])
    assert job_id_set(sweep()) == {job.pk}


def test_running_job_does_not_expire():
    job = claimed_job(expires=90.0)

    assert sweep(now=now_plus(91)) == []
    assert settle_reports(make_report(job), now=now_plus(30)) == [SettleVerdict.APPLIED]
    assert job_row(job).job_state is JobState.SUCCEEDED


@pytest.mark.parametrize("late", [claim, sweep], ids=["claim", "sweep"])
def test_a_retry_expires_too(late):
    """Its failed attempt stays in the history, and it has no other."""
    job = claimed_job(queue="default", expires=20.0, max_attempts=9)
    settle_reports(make_report(job, FAILED), now=now_plus(10))
    assert job_row(job).due_at == now_plus(18)

    late(now=now_plus(20))

    assert_expired(job, attempt=1, failures=1)
    assert [attempt.outcome for attempt in attempts_of(job)] == ["failed"]


def test_retry_due_before_the_expiry_is_claimed():
    job = claimed_job(queue="default", expires=20.0)
    settle_reports(make_report(job, FAILED), now=now_plus(10))

    assert claim_again(job, now=now_plus(19)).attempt == 2


def test_portable_claim_skips_an_expired_job_cancelled_concurrently(monkeypatch):
    """G3: where rows cannot be locked, a job that somebody took after it was picked stays as it is."""
    jobs = [ready_job(expires_at=now_plus(-1)) for _ in range(3)]
    look = portable.cancel_expired

    def slow_look(job_ids, **options):
        Job.objects.filter(pk=jobs[1].pk).update(
            state=JobState.CANCELLED, finished_at=now_plus(-1), cause="x"
        )
        return look(job_ids, **options)

    monkeypatch.setattr(portable, "cancel_expired", slow_look)
    monkeypatch.setattr(engines, "is_postgres", lambda using: False)

    assert job_id_set(claim().expired) == {jobs[0].pk, jobs[2].pk}
    assert job_row(jobs[1]).cause == "x"


# The sweep.


@pytest.mark.parametrize("state", [JobState.READY, JobState.WAITING])
def test_sweep_cancels_expired_ready_and_waiting_jobs(state):
    job, early = ready_job(state=state, expires_at=NOW), ready_job(state=state, expires_at=now_plus(1))

    assert job_id_set(sweep()) == {job.pk}

    assert_expired(job, attempt=0, finished_at=NOW)
    assert job_row(early).job_state is state


@pytest.mark.parametrize(
    "state", sorted(set(JobState) - {JobState.READY, JobState.WAITING, JobState.RUNNING})
)
def test_the_sweep_changes_no_finished_job(state):
    ready_job(state=state, expires_at=now_plus(-1), finished_at=now_plus(-9))
    before = snapshot_tables()

    assert sweep() == []
    assert claim() == ClaimResult([], [])
    assert snapshot_tables() == before


def test_the_sweep_is_bounded():
    """G12: over both states together, those that expired first before the others."""
    jobs = [ready_job(expires_at=now_plus(-number)) for number in range(3)]
    waiting = ready_job(state=JobState.WAITING, expires_at=now_plus(-0.5))

    assert job_id_set(sweep(limit=2)) == {jobs[1].pk, jobs[2].pk}
    assert job_id_set(sweep(limit=2)) == {jobs[0].pk, waiting.pk}
    assert sweep(limit=2) == []


def test_an_idle_sweep_only_reads(django_assert_num_queries):
    """On SQLite it takes no write lock for nothing."""
    ready_job(expires_at=now_plus(1))

    with django_assert_num_queries(1 if connection.vendor == "postgresql" else 2) as sent:
        sweep()

    assert all(query["sql"].startswith("SELECT") for query in sent.captured_queries)


# Cancel and requeue.


def test_an_operators_cancel_keeps_its_cause():
    job = ready_job(expires_at=now_plus(5))
    cancel([job.pk], using="default", now=NOW)

    assert sweep(now=now_plus(6)) == []
    assert job_row(job).cause == "cancel requested"


def test_cancel_of_an_expired_job_returns_already_finished():
    job = ready_job(expires_at=NOW)
    claim()

    assert cancel([job.pk], using="default")[job.pk] is CancelResult.ALREADY_FINISHED


def test_requeue_clears_the_expiry():
    """G8."""
    job = ready_job(expires_at=NOW)
    claim()

    assert requeue([job.pk], using="default", now=now_plus(9))[job.pk] is RequeueResult.REQUEUED
    assert (job_row(job).expires_at, job_row(job).cause, job_row(job).finished_at) == (None, "", None)
    assert job_id_set(claim(now=now_plus(9)).jobs) == {job.pk}


# Races.


@committing
def test_locked_expired_job_is_skipped_until_it_is_unlocked():
    job = ready_job(expires_at=NOW)

    with rows_locked(job):
        assert claim() == ClaimResult([], [])
        assert sweep() == []

    assert job_id_set(claim().expired) == {job.pk}


@committing
@pytest.mark.parametrize("first", [claim, sweep], ids=["claim", "sweep"])
def test_concurrent_transactions_cancel_different_expired_jobs(first):
    needs_row_locks()
    jobs = [ready_job(expires_at=now_plus(-1)) for _ in range(4)]
    with second_connection() as other, transaction.atomic(using=other):
        taken = first(limit=2, using=other)
        one = job_id_set(taken.expired if first is claim else taken)

        two = job_id_set(sweep()) | job_id_set(claim().expired)

    assert len(one) == len(two) == 2
    assert one | two == {job.pk for job in jobs}


@committing
@pytest.mark.parametrize("first", [claim, sweep], ids=["claim", "sweep"])
def test_cancel_during_an_uncommitted_expiry_returns_already_finished(first):
    """G8."""
    job = ready_job(expires_at=NOW)

    told = run_behind_transaction(lambda other: first(using=other), lambda: cancel([job.pk], using="default"))

    assert told == {job.pk: CancelResult.ALREADY_FINISHED}
    assert_expired(job)


@committing
@pytest.mark.slow
def test_racing_claims_and_sweeps_claim_or_expire_each_job_once():
    """Each late job is cancelled by exactly one of them; each other one is claimed by exactly one."""
    jobs = [ready_job(expires_at=now_plus(-1) if number % 2 else now_plus(99)) for number in range(120)]

    def work(worker):
        return lambda _: claim(limit=7, worker=worker)

    shares = race_in_rounds(20, work(WORKER), work(OTHER_WORKER), lambda _: ClaimResult([], sweep(limit=5)))

    all_taken = [*chain.from_iterable(shares), claim()]
    got = [job.job_id for taken in all_taken for job in taken.jobs]
    late = [job.job_id for taken in all_taken for job in taken.expired]
    assert sorted(got) == sorted(job.pk for job in jobs[::2])
    assert sorted(late) == sorted(job.pk for job in jobs[1::2])
    assert {job_row(job).attempt for job in jobs[1::2]} == {0}
    assert {job_row(job).attempt for job in jobs[::2]} == {1}
