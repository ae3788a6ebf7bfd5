"""Expire: each lapsed lease is disposed of exactly once, by whoever comes (G2, G6, G8)."""

from __future__ import annotations

from collections import Counter

import pytest
from django.db import transaction

from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.outcome import CUT_OFF_MESSAGE, SHUTDOWN_CAUSE, STEPS_SHUTDOWN_CAUSE
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from django_backwave.store.maintenance import expire as expiring
from tests.store.races import needs_row_locks, race_in_rounds, rows_locked
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)


def expire_leases(*, jitter=float, limit=100, using="default", now=NOW):
    return expiring.expire(jitter=jitter, limit=limit, using=using, now=now)


def test_expired_lease_makes_the_job_ready_with_one_failure():
    """G2, G6: the job of a worker that fell silent is READY again at once, with one failure."""
    job = job_with_expired_lease()

    [swept] = expire_leases()

    assert (swept.key, swept.name, swept.worker) == (job.key, job.name, WORKER)
    assert swept.state is JobState.READY
    back = job_row(job)
    assert (back.state, back.failures, back.attempt) == (JobState.READY, 1, 1)
    assert (back.due_at, back.cause, back.finished_at) == (NOW, "lease lapsed", None)
    assert (back.worker, back.lease_expires_at) == ("", None)


def test_abandoned_attempt_records_its_worker_and_times():
    """G6: the history says who let the job down, and when it had started."""
    job = job_with_expired_lease(worker=OTHER_WORKER)
    Job.objects.update(started_at=now_plus(-9))

    expire_leases()

    [attempt] = attempts_of(job)
    assert (attempt.number, attempt.outcome, attempt.worker) == (1, "abandoned", OTHER_WORKER)
    assert (attempt.started_at, attempt.finished_at) == (now_plus(-9), NOW)


def test_live_leases_are_left_alone():
    """G3: a lease lapses at its very end and not before; what does not run has none."""
    claimed_job(), ready_job(), ready_job(state=JobState.SUCCEEDED)

    assert expire_leases(now=now_plus(LEASE - 0.000001)) == []
    assert len(expire_leases(now=now_plus(LEASE))) == 1


def test_sweep_uses_the_database_clock_by_default():
    """G10: without a virtual clock the database's tells which leases are over."""
    dead, _live = claimed_job(now=None, lease=0), claimed_job(now=None, lease=60)

    assert [lease.key for lease in expire_leases(now=None)] == [dead.key]


def test_first_abandonment_is_due_at_once_and_later_ones_back_off():
    """G6: the first crash costs no time; a job that kills its workers waits longer."""
    job = job_with_expired_lease(max_attempts=9)
    waits = []

    for _ in range(4):
        [_swept] = expire_leases(jitter=lambda: 0.5, now=now_plus(0))
        waits.append((job_row(job).due_at - NOW).total_seconds())
        Job.objects.update(due_at=now_plus(-LEASE))
        job = claim_again(job, now=now_plus(-LEASE))

    assert waits == [0, 12, 50, 50]  # of 16 chance took a quarter, and then it drew half of the cap


@pytest.mark.parametrize(
    ("cause", "max_attempts", "state", "outcome", "failures"),
    [
        (SHUTDOWN_CAUSE, 2, JobState.READY, "released", 0),
        (SHUTDOWN_CAUSE, 1, JobState.DEAD_LETTERED, "abandoned", 1),
        (STEPS_SHUTDOWN_CAUSE, 2, JobState.READY, "abandoned", 1),
    ],
)
def test_attempt_cut_off_by_shutdown_records_the_cut_off_message(
    cause, max_attempts, state, outcome, failures
):
    job = job_with_expired_lease(max_attempts=max_attempts)
    Job.objects.update(cause=cause)

    expire_leases()

    assert (job_row(job).state, job_row(job).failures, job_row(job).cause) == (
        state,
        failures,
        CUT_OFF_MESSAGE,
    )
    assert list(Attempt.objects.values_list("outcome", "message")) == [(outcome, CUT_OFF_MESSAGE)]


def test_a_shutdown_does_not_undo_a_cancel():
    job = job_with_expired_lease()
    Job.objects.update(cause=SHUTDOWN_CAUSE, cancel_requested_at=NOW)

    expire_leases()

    assert (job_row(job).state, attempt_outcomes(job)) == (JobState.CANCELLED, [(1, "abandoned")])


def test_crash_after_an_earlier_shutdown_is_recorded_as_abandoned():
    job = job_with_expired_lease()
    Job.objects.update(cause=SHUTDOWN_CAUSE)
    expire_leases()
    claim_again(job)

    expire_leases(now=now_plus(LEASE))

    assert (attempt_outcomes(job), job_row(job).cause) == (
        [(1, "released"), (2, "abandoned")],
        "lease lapsed",
    )


def test_first_abandonment_after_an_ordinary_failure_is_due_immediately():
    """G6: after an ordinary failure the first abandonment is still due at once."""
    job = claimed_job(now=now_plus(-999))
    settle_reports(make_report(job, FAILED), now=now_plus(-998))
    claim_again(job, now=now_plus(-LEASE))

    expire_leases()

    assert (job_row(job).due_at, job_row(job).failures) == (NOW, 2)


def test_expired_lease_on_the_last_attempt_dead_letters_the_job():
    """G6: a job that kills its worker is dead-lettered after max_attempts and does not loop."""
    job = job_with_expired_lease(failures=2, max_attempts=3)

    [swept] = expire_leases()

    dead = job_row(job)
    assert swept.state is JobState.DEAD_LETTERED
    assert (dead.state, dead.failures, dead.finished_at) == (JobState.DEAD_LETTERED, 3, NOW)
    assert (dead.cause, attempt_outcomes(job)) == ("lease lapsed", [(1, "abandoned")])


@pytest.mark.parametrize("failures", [0, 2])
def test_expired_lease_with_a_cancel_request_cancels_the_job(failures):
    """G8: a lapsed job whose cancel was requested is CANCELLED and never runs again."""
    job = job_with_expired_lease(failures=failures, max_attempts=3, cancel_requested_at=now_plus(-1))

    [swept] = expire_leases()

    ended = job_row(job)
    assert swept.state is JobState.CANCELLED
    assert (ended.state, ended.finished_at) == (JobState.CANCELLED, NOW)
    assert (ended.cause, ended.cancel_requested_at) == ("cancel requested", now_plus(-1))
    assert (ended.worker, ended.lease_expires_at) == ("", None)
    assert attempt_outcomes(job) == [(1, "abandoned")]


def test_expired_lease_clears_unroutable_since():
    """A job that some worker could route starts a new series when it is unroutable again."""
    job = job_with_expired_lease(unroutable_since=now_plus(-99))

    expire_leases()

    assert job_row(job).unroutable_since is None


def test_sweep_handles_a_job_with_an_unknown_handler():
    """G2: the row says it all, so that a worker sweeps jobs that its code does not know."""
    job = job_with_expired_lease(name="gone.module.task", payload='{"args":[1],"kwargs":{"new":2}}')

    assert [lease.name for lease in expire_leases()] == ["gone.module.task"]
    assert job_row(job).payload == {"args": [1], "kwargs": {"new": 2}}


def test_sweep_takes_the_oldest_leases_up_to_its_limit():
    """A sweep disposes of so many leases at most, those that lapsed first before the others."""
    jobs = [claimed_job(now=now_plus(-LEASE - seconds)) for seconds in (1, 3, 2, 0)]

    slices = [[lease.key for lease in expire_leases(limit=limit)] for limit in (2, 1, 9, 9)]

    oldest_first = [jobs[number].key for number in (1, 2, 0, 3)]
    assert [set(keys) for keys in slices] == [
        set(oldest_first[:2]),
        set(oldest_first[2:3]),
        set(oldest_first[3:]),
        set(),
    ]


def test_a_lease_renewed_in_between_is_left_alone():
    """G4: where rows cannot be locked, a lease that was renewed after the sweep read it lives on."""
    jobs = [job_with_expired_lease(), job_with_expired_lease()]

    def slow_jitter():
        Job.objects.filter(pk=jobs[1].job_id).update(lease_expires_at=now_plus(LEASE))
        return 0.0

    assert [lease.key for lease in expire_leases(jitter=slow_jitter)] == [jobs[0].key]
    assert (job_row(jobs[1]).state, job_row(jobs[1]).failures) == (JobState.RUNNING, 0)
    assert attempt_outcomes(jobs[1]) == []


def test_jitter_is_drawn_for_each_job():
    """Jobs that were lost together do not come back together."""
    jobs = [job_with_expired_lease() for _ in range(2)]
    for job in jobs:
        Attempt.objects.create(job_id=job.job_id, number=0, worker="x", finished_at=NOW, outcome="abandoned")
    draws = iter([0.0, 1.0])

    expire_leases(jitter=lambda: next(draws))

    assert {job_row(job).due_at for job in jobs} == {now_plus(8), now_plus(4)}


def test_conflicting_attempt_row_does_not_stop_the_sweep():
    """G2: a row of the history that should not be there does not keep the others from being swept."""
    jobs = [job_with_expired_lease(), job_with_expired_lease()]
    Attempt.objects.create(
        job_id=jobs[0].job_id, number=1, worker="by hand", finished_at=NOW, outcome="failed"
    )

    assert len(expire_leases()) == 2
    assert [job_row(job).state for job in jobs] == [JobState.READY] * 2
    assert [attempt_outcomes(job) for job in jobs] == [[(1, "failed")], [(1, "abandoned")]]


def test_the_newest_attempts_are_kept():
    """A job keeps its newest hundred attempts, also when nobody but the sweep writes them."""
    job = job_with_expired_lease(attempt=KEPT_ATTEMPTS, max_attempts=999)
    Attempt.objects.bulk_create(
        Attempt(job_id=job.job_id, number=n, worker=WORKER, finished_at=NOW, outcome="abandoned")
        for n in range(1, KEPT_ATTEMPTS + 1)
    )

    expire_leases()

    assert [each.number for each in attempts_of(job)] == list(range(2, KEPT_ATTEMPTS + 2))


@pytest.mark.parametrize("reclaim", [False, True])
def test_a_late_resend_after_the_sweep_is_stale(reclaim):
    """G4: an `abandoned` row under a worker's name never tells it that its report was applied."""
    job = job_with_expired_lease()
    expire_leases()
    if reclaim:
        claim_again(job, worker=OTHER_WORKER)

    assert [attempt.worker for attempt in attempts_of(job)] == [WORKER]
    assert settle_reports(make_report(job, sent_before=True)) == [SettleVerdict.STALE]
    assert attempt_outcomes(job) == [(1, "abandoned")]


def test_a_late_resend_after_a_cancelling_sweep_is_stale():
    """G4, G8: nor does it when the sweep cancelled the job."""
    job = job_with_expired_lease(cancel_requested_at=NOW)
    expire_leases()

    assert settle_reports(make_report(job, sent_before=True)) == [SettleVerdict.STALE]


def test_sweep_takes_at_most_one_query_per_lease_plus_a_constant(django_assert_max_num_queries):
    """G12: beside a guarded UPDATE for each lease nothing grows."""
    for _ in range(20):
        job_with_expired_lease()

    with django_assert_max_num_queries(20 + 7):
        assert len(expire_leases()) == 20


@committing
def test_a_locked_row_delays_no_sweep():
    """G2: a lapsed lease whose row somebody has locked waits for the next sweep; the others do not."""
    free, stuck = job_with_expired_lease(), job_with_expired_lease()

    with rows_locked(stuck):
        assert [lease.key for lease in expire_leases()] == [free.key]

    assert [lease.key for lease in expire_leases()] == [stuck.key]


@committing
def test_concurrent_sweeps_take_different_leases_without_blocking():
    """G2: a sweep that has not committed keeps its leases to itself, and no other waits for it."""
    needs_row_locks()
    for _ in range(5):
        job_with_expired_lease()
    with second_connection() as other, transaction.atomic(using=other):
        first = expire_leases(limit=3, using=other)

        second = expire_leases()

    keys = Counter(lease.key for lease in first + second)
    assert sorted(keys.values()) == [1] * 5


@committing
@pytest.mark.slow
def test_racing_sweeps_take_each_lease_once():
    """G2: each lapsed lease is disposed of by exactly one of two sweeps at the same instant."""
    jobs = [job_with_expired_lease(max_attempts=99) for _ in range(60)]

    def sweep(_):
        return [lease.key for lease in expire_leases(limit=5)]

    shares = race_in_rounds(12, sweep, sweep, sweep)

    swept = Counter(key for sweeps in shares for keys in sweeps for key in keys)
    assert swept == Counter(job.key for job in jobs)
    assert {job_row(job).failures for job in jobs} == {1}
    assert {tuple(attempt_outcomes(job)) for job in jobs} == {((1, "abandoned"),)}


@pytest.mark.parametrize(
    "change",
    [{"worker": OTHER_WORKER}, {"attempt": 7}, {"lease_expires_at": now_plus(60)}],
    ids=["another worker's", "another attempt's", "renewed"],
)
def test_sweep_skips_a_lease_reclaimed_or_renewed_concurrently(monkeypatch, change):
    """G3: where rows cannot be locked, a lease that was lapsed when it was picked may be another's by now."""
    job = job_with_expired_lease()
    look = expiring._abandoned_before

    def slow_look(job_ids, using):
        Job.objects.filter(pk=job.job_id).update(**change)
        return look(job_ids, using)

    monkeypatch.setattr(expiring, "_abandoned_before", slow_look)

    assert expire_leases() == []

    assert job_row(job).job_state is JobState.RUNNING
    assert attempts_of(job) == []
