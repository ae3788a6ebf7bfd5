"""The fence: only (worker, attempt) with an unexpired lease writes; all else changes no byte (G4)."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_backwave.core.outcome import Cancelled, Released, Snoozed, Unroutable
from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.core.states import TERMINAL, JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import requeue
from django_backwave.store.running.heartbeat import renew
from tests.store.races import (
    needs_row_locks,
    race_in_rounds,
    rows_locked,
    run_concurrently,
    settle_with_retries,
)
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    SUCCEEDED,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("each_engine")]
committing = pytest.mark.django_db(transaction=True)


def make_settle_function(outcome):
    """Return a write that reports an outcome, and says whether it was refused."""

    def write(job, worker, now):
        return settle_reports(make_report(job, outcome), worker=worker, now=now) == [SettleVerdict.STALE]

    return write


def heartbeat(job, worker, now):
    renewals = renew({job.key: now}, worker=worker, lease=LEASE, using="default", now=now)
    return renewals in ({job.key: Renewal.LAPSED}, {job.key: Renewal.LOST})


WRITES = {
    "success": make_settle_function(SUCCEEDED),
    "failure": make_settle_function(FAILED),
    "cancelled": make_settle_function(Cancelled()),
    "release": make_settle_function(Released()),
    "snooze": make_settle_function(Snoozed(5)),
    "unroutable": make_settle_function(Unroutable("unknown name")),
    "heartbeat": heartbeat,
}
every_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


def assert_write_rejected(write, job, *, worker=WORKER, now=NOW):
    before = snapshot_tables()
    assert write(job, worker, now)
    assert snapshot_tables() == before


@every_write
def test_lease_holder_may_write_until_the_lease_expires(write):
    """G4: the attempt that holds the live lease is let through, up to the last instant of its lease."""
    assert not write(claimed_job(), WORKER, NOW)
    assert not write(claimed_job(), WORKER, now_plus(LEASE - 0.000001))


@every_write
def test_another_worker_is_refused(write):
    """G4: nobody but the worker that holds the lease writes."""
    assert_write_rejected(write, claimed_job(), worker=OTHER_WORKER)


@every_write
@pytest.mark.parametrize("number", [0, 1, 3])
def test_another_attempt_is_refused(write, number):
    """G4: only the attempt that holds the lease writes, no earlier and no later number."""
    job = claimed_job(attempt=1)

    assert_write_rejected(write, job._replace(attempt=number))


@every_write
@pytest.mark.parametrize("worker", [WORKER, OTHER_WORKER], ids=["same worker", "other worker"])
def test_an_old_attempt_is_refused_after_a_reclaim(write, worker):
    """G4: once the job was claimed again, by whomever, the old attempt is stale for ever."""
    old = job_with_expired_lease()
    expire(jitter=float, using="default", now=NOW)
    claim_again(old, worker=worker)

    assert_write_rejected(write, old)


@every_write
@pytest.mark.parametrize("late", [0, 0.000001, 1000])
def test_an_expired_lease_is_refused_though_unswept(write, late):
    """G4: a lease is dead at its expiry instant, whether or not anyone swept it."""
    assert_write_rejected(write, job_with_expired_lease(), now=now_plus(late))


@every_write
@pytest.mark.parametrize("state", sorted(TERMINAL | {JobState.READY}))
def test_a_job_that_does_not_run_is_refused(write, state):
    """G4: a job that is not running takes no outcome, whichever way it came to stand where it is."""
    job = claimed_job()
    Job.objects.update(state=state, lease_expires_at=None)

    assert_write_rejected(write, job)


@every_write
def test_a_job_that_is_gone_is_refused(write):
    """G4: the outcome of a deleted job is written nowhere."""
    job = claimed_job()
    Job.objects.all().delete()

    assert_write_rejected(write, job)


@every_write
def test_a_second_outcome_is_refused(write):
    """G5: an attempt's outcome is recorded once."""
    job = claimed_job()
    settle_reports(make_report(job))

    assert_write_rejected(write, job)


def test_release_unknown_leases_ignores_expired_and_other_workers_leases():
    """G4: a hand-back of unknown jobs leaves expired leases and other workers' jobs as they are."""
    job_with_expired_lease()
    claimed_job(worker=OTHER_WORKER)
    before = snapshot_tables()

    assert release_unknown_leases([], worker=WORKER, using="default", now=NOW) == []
    assert snapshot_tables() == before


def test_fence_uses_the_database_clock_by_default():
    """G4, G10: without a virtual clock it is the database's that tells a live lease from a dead one."""
    live, dead = claimed_job(now=None, lease=60), claimed_job(now=None, lease=0)

    renewals = renew({job.key: None for job in (live, dead)}, worker=WORKER, lease=60, using="default")

    assert renewals == {live.key: Renewal.RENEWED, dead.key: Renewal.LAPSED}
    assert settle_reports(make_report(live), make_report(dead), now=None) == [
        SettleVerdict.APPLIED,
        SettleVerdict.STALE,
    ]
    [swept] = expire(jitter=float, using="default")
    assert swept.key == dead.key


def test_old_attempt_is_still_refused_after_a_requeue():
    """G4, G6: a job that was requeued goes on counting, so that a thread of old stays locked out."""
    old = claimed_job(max_attempts=1)
    settle_reports(make_report(old, FAILED))
    requeue([old.job_id], using="default", now=NOW)
    new = claim_again(old)

    assert new.attempt == old.attempt + 1
    for write in WRITES.values():
        assert_write_rejected(write, old)
    assert settle_reports(make_report(new)) == [SettleVerdict.APPLIED]
    assert attempt_outcomes(old) == [(1, "failed"), (2, "succeeded")]


def test_sweep_ignores_a_job_that_was_settled_first():
    """G4: a lease that was settled in time is nothing for the sweep, however late that comes."""
    job = job_with_expired_lease()

    assert settle_reports(make_report(job), now=now_plus(-1)) == [SettleVerdict.APPLIED]
    assert expire(jitter=float, using="default", now=now_plus(9)) == []
    assert attempt_outcomes(job) == [(1, "succeeded")]


def test_settle_after_the_sweep_is_stale():
    """G4: an outcome that comes after the sweep is stale, though its own clock says the lease lives."""
    job = job_with_expired_lease()

    assert [lease.key for lease in expire(jitter=float, using="default", now=NOW)] == [job.key]
    assert settle_reports(make_report(job), now=now_plus(-1)) == [SettleVerdict.STALE]
    assert attempt_outcomes(job) == [(1, "abandoned")]


@committing
@pytest.mark.slow
def test_exactly_one_of_a_racing_sweep_and_settle_is_applied():
    """G4: of a sweep and an outcome at the same instant exactly one is written."""
    jobs = [claimed_job(now=now_plus(number - LEASE)) for number in range(60)]  # one lease ends a second

    def settle_one(number):
        return settle_with_retries(make_report(jobs[number]), now=now_plus(number - 0.5))

    def sweep(number):
        return [lease.key for lease in expire(jitter=float, using="default", now=now_plus(number))]

    verdicts, sweeps = race_in_rounds(len(jobs), settle_one, sweep)

    swept = {key for keys in sweeps for key in keys}
    for job, verdict in zip(jobs, verdicts, strict=True):
        applied = verdict is SettleVerdict.APPLIED
        assert (job.key in swept) is not applied
        assert job_row(job).state == (JobState.SUCCEEDED if applied else JobState.READY)
        assert attempt_outcomes(job) == [(1, "succeeded" if applied else "abandoned")]


@committing
@pytest.mark.parametrize("commits", [True, False], ids=["commits", "rolls back"])
def test_settle_returns_locked_while_a_sweep_is_uncommitted(commits):
    """G4: while a sweep has not committed its lease is only locked; its end decides."""
    needs_row_locks()
    job = job_with_expired_lease()
    with second_connection() as other, transaction.atomic(using=other):
        assert expire(jitter=float, using=other, now=NOW)

        assert settle_reports(make_report(job), now=now_plus(-1)) == [SettleVerdict.LOCKED]
        transaction.set_rollback(not commits, using=other)

    expected = SettleVerdict.STALE if commits else SettleVerdict.APPLIED
    assert settle_reports(make_report(job), now=now_plus(-1)) == [expected]


@committing
def test_sweep_skips_a_job_with_an_uncommitted_settle():
    """G4: the sweep passes over a lease that is being settled, and does not wait."""
    needs_row_locks()
    job = job_with_expired_lease()
    with second_connection() as other, transaction.atomic(using=other):
        assert settle_reports(make_report(job), now=now_plus(-1), using=other) == [SettleVerdict.APPLIED]

        assert expire(jitter=float, using="default", now=NOW) == []

    assert expire(jitter=float, using="default", now=NOW) == []
    assert attempt_outcomes(job) == [(1, "succeeded")]


@committing
@pytest.mark.slow
def test_racing_settles_of_one_outcome_record_it_once():
    """G5: an outcome that is sent twice at the same instant is recorded once."""
    for _ in range(20):
        job = claimed_job()

        verdicts = run_concurrently(*[lambda job=job: settle_with_retries(make_report(job))] * 2)

        assert sorted(verdicts, key=str) == [SettleVerdict.APPLIED, SettleVerdict.STALE]
        assert len(attempts_of(job)) == 1


@committing
def test_live_stale_and_locked_rows_in_a_batch_get_their_own_verdicts():
    """G4: each report of a batch gets its own verdict; a locked row is settled later."""
    needs_row_locks()
    live, stuck, dead = claimed_job(), claimed_job(), job_with_expired_lease()
    foreign, old = claimed_job(worker=OTHER_WORKER), claimed_job(attempt=5)._replace(attempt=5)
    reports = [make_report(job) for job in (dead, live, old, stuck, foreign)]

    with rows_locked(stuck):
        verdicts = settle_reports(*reports)

    stale = SettleVerdict.STALE
    assert verdicts == [stale, SettleVerdict.APPLIED, stale, SettleVerdict.LOCKED, stale]
    assert [len(attempts_of(job)) for job in (dead, live, old, stuck, foreign)] == [0, 1, 0, 0, 0]
    assert settle_reports(make_report(stuck)) == [SettleVerdict.APPLIED]


@committing
def test_a_locked_row_whose_lease_ends_is_stale():
    """G4: a row that stays locked until its lease is over was settled too late."""
    job = claimed_job()

    with rows_locked(job):
        assert settle_reports(make_report(job)) == [SettleVerdict.LOCKED]
        assert settle_reports(make_report(job), now=now_plus(LEASE)) == [SettleVerdict.STALE]


@committing
def test_a_locked_row_delays_no_renewal():
    """G4: a heartbeat renews the others while somebody holds one row's lock, and loses none."""
    free, stuck = claimed_job(), claimed_job()
    held = {job.key: None for job in (free, stuck)}

    with rows_locked(stuck):
        renewals = renew(held, worker=WORKER, lease=LEASE, using="default", now=now_plus(9))

    assert renewals == {free.key: Renewal.RENEWED, stuck.key: Renewal.UNKNOWN}
    assert job_row(free).lease_expires_at == now_plus(9 + LEASE)
    assert job_row(stuck).lease_expires_at == now_plus(LEASE)


@committing
def test_release_unknown_leases_skips_a_locked_row():
    """G4: a hand-back of unknown jobs passes over a locked row; the next one takes it."""
    free, stuck = claimed_job(), claimed_job()

    with rows_locked(stuck):
        first = release_unknown_leases([], worker=WORKER, using="default", now=NOW)

    assert first == [free.key]
    assert release_unknown_leases([], worker=WORKER, using="default", now=NOW) == [stuck.key]


def test_batch_with_two_attempts_of_a_job_applies_only_the_newer():
    """G4: of an old and a new attempt of one job in a batch only the new one is written."""
    old = job_with_expired_lease()
    expire(jitter=float, using="default", now=NOW)
    new = claim_again(old)

    verdicts = settle_reports(make_report(old, FAILED), make_report(new))

    assert verdicts == [SettleVerdict.STALE, SettleVerdict.APPLIED]
    assert AttemptKey(old.job_id, 2) == new.key
    assert attempt_outcomes(old) == [(1, "abandoned"), (2, "succeeded")]
