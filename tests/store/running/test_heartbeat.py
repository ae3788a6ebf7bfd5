"""Heartbeat: leases are renewed while they live, and lost ones and cancels are told (G3, G8, G9)."""

from __future__ import annotations

import pytest

from django_backwave.base.ids import new_id
from django_backwave.core.actions import CancelResult
from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job, Worker
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import cancel
from django_backwave.store.running import heartbeat
from django_backwave.store.running.heartbeat import register_worker, unregister_worker
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    settle_reports,
    snapshot_tables,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("each_engine")]


def renew_leases(*jobs, started_at=None, worker=WORKER, lease=LEASE, late=False, now=NOW):
    held = {job.key: started_at for job in jobs}
    renewals = heartbeat.renew(held, worker=worker, lease=lease, late=late, using="default", now=now)
    assert renewals.keys() == held.keys()
    return [renewals[job.key] for job in jobs]


def sweep_expired_lease(job):
    expire(jitter=float, using="default", now=NOW)
    return job


def test_renewal_extends_from_now():
    """G3: a renewed lease runs its full length again, from the instant of the renewal."""
    jobs = [claimed_job(), claimed_job()]

    assert renew_leases(*jobs, now=now_plus(20)) == [Renewal.RENEWED] * 2
    assert [job_row(job).lease_expires_at for job in jobs] == [now_plus(20 + LEASE)] * 2


def test_renewal_writes_nothing_but_the_lease():
    """A heartbeat changes the lease's end and the handler's start, and nothing else."""
    job = claimed_job()
    before = vars(job_row(job))

    renew_leases(job, started_at=now_plus(1), now=now_plus(20))

    after_it = vars(job_row(job))
    changed = {name for name in before if before[name] != after_it[name]}
    assert changed == {"_state", "lease_expires_at", "started_at"}
    assert attempts_of(job) == []


def test_renewal_replaces_only_the_causes_that_it_is_given():
    jobs = told, cleared, _ = claimed_job(), claimed_job(), claimed_job()
    Job.objects.update(cause="old")

    held, causes = {job.key: None for job in jobs}, {told.key: "new", cleared.key: ""}
    heartbeat.renew(held, causes=causes, worker=WORKER, lease=LEASE, using="default", now=NOW)

    assert [job_row(job).cause for job in jobs] == ["new", "", "old"]


@pytest.mark.parametrize(("own", "ends"), [(None, 30), (5, 5), (300, 300)])
def test_each_job_keeps_its_own_lease_length(own, ends):
    """A job with a lease of its own is renewed by that; the others by the worker's."""
    job, other = claimed_job(lease_seconds=own), claimed_job()

    renew_leases(job, other, lease=30)

    assert job_row(job).lease_expires_at == now_plus(ends)
    assert job_row(other).lease_expires_at == now_plus(30)


def test_renewal_uses_the_database_clock_by_default():
    """G10: without a virtual clock the lease runs from the database's time."""
    job, long = claimed_job(now=None), claimed_job(now=None, lease_seconds=1000)
    ends = job_row(job).lease_expires_at

    assert renew_leases(job, long, lease=120, now=None) == [Renewal.RENEWED] * 2
    assert 59 < (job_row(job).lease_expires_at - ends).total_seconds() < 119
    assert 800 < (job_row(long).lease_expires_at - job_row(job).lease_expires_at).total_seconds() < 890


def test_renewal_writes_started_at_only_once():
    """The handler's start is written by the first heartbeat that knows it, and kept by the next."""
    job = claimed_job()

    starts = []
    for started_at in (None, now_plus(2), now_plus(9), None):
        renew_leases(job, started_at=started_at, now=now_plus(10))
        starts.append(job_row(job).started_at)

    assert starts == [None, now_plus(2), now_plus(2), now_plus(2)]


def test_renewal_reports_a_cancel_request_and_still_extends_the_lease():
    """G8: the heartbeat after a cancel request renews the lease and says so, each time."""
    job, other = claimed_job(), claimed_job()
    assert cancel([job.job_id], using="default", now=NOW) == {job.job_id: CancelResult.ASKED_TO_STOP}

    for seconds in (5, 10):
        told = renew_leases(job, other, now=now_plus(seconds))
        assert told == [Renewal.CANCEL_REQUESTED, Renewal.RENEWED]
    assert job_row(job).lease_expires_at == now_plus(10 + LEASE)


def test_renewal_returns_lost_for_every_lease_no_longer_held():
    """G9: swept, reclaimed, settled and deleted are all lost; an expired one has only lapsed."""
    live, expired, settled, gone = claimed_job(), job_with_expired_lease(), claimed_job(), claimed_job()
    taken_back, again = job_with_expired_lease(), job_with_expired_lease()
    foreign = claimed_job(worker=OTHER_WORKER)
    expire(jitter=float, using="default", now=NOW)
    claim_again(again)
    expired = job_with_expired_lease()
    settle_reports(make_report(settled))
    job_row(gone).delete()

    told = renew_leases(live, expired, settled, gone, taken_back, again, foreign)

    assert told == [Renewal.RENEWED, Renewal.LAPSED] + [Renewal.LOST] * 5
    assert job_row(taken_back).state == JobState.READY


def test_renewal_of_a_lost_lease_changes_nothing():
    """G4: what is lost stays as it is, byte for byte."""
    jobs = [job_with_expired_lease(), claimed_job(worker=OTHER_WORKER), claimed_job()._replace(attempt=2)]
    before = snapshot_tables()

    assert renew_leases(*jobs, started_at=NOW) == [Renewal.LAPSED, Renewal.LOST, Renewal.LOST]
    assert snapshot_tables() == before


def test_late_renewal_extends_a_lapsed_lease_and_lets_its_report_pass():
    job = job_with_expired_lease()
    assert settle_reports(make_report(job)) == [SettleVerdict.STALE]

    assert renew_leases(job, late=True, now=now_plus(500)) == [Renewal.RENEWED]

    assert job_row(job).lease_expires_at == now_plus(500 + LEASE)
    assert settle_reports(make_report(job), now=now_plus(501)) == [SettleVerdict.APPLIED]


def test_late_renewal_changes_no_lease_that_was_swept_or_is_anothers():
    swept, reclaimed = job_with_expired_lease(), job_with_expired_lease()
    claim_again(sweep_expired_lease(reclaimed))
    foreign = job_with_expired_lease(worker=OTHER_WORKER)
    before = snapshot_tables()

    assert renew_leases(swept, reclaimed, foreign, late=True, now=now_plus(500)) == [Renewal.LOST] * 3
    assert snapshot_tables() == before


def test_heartbeat_with_two_attempts_of_a_job_renews_only_the_newer():
    """G9: a worker that holds a job anew while its old thread still runs hears of both."""
    old = job_with_expired_lease()
    new = claim_again(sweep_expired_lease(old))

    assert renew_leases(old, new, now=now_plus(1)) == [Renewal.LOST, Renewal.RENEWED]


def test_renewal_without_leases_runs_no_query(django_assert_num_queries):
    """G12: an idle worker's heartbeat of no leases asks the database nothing."""
    with django_assert_num_queries(0):
        assert renew_leases() == []


def test_many_leases_cost_as_much_as_one(django_assert_max_num_queries):
    """G12: one guarded UPDATE renews all that have the same number and lease, and writes all their starts."""
    jobs = [claimed_job() for _ in range(20)]
    held = {job.key: None if at % 3 == 0 else now_plus(at) for at, job in enumerate(jobs)}

    with django_assert_max_num_queries(5):
        renewals = heartbeat.renew(held, worker=WORKER, lease=LEASE, using="default", now=now_plus(20))

    assert renewals == dict.fromkeys(held, Renewal.RENEWED)
    assert {job_row(job).lease_expires_at for job in jobs} == {now_plus(20 + LEASE)}
    assert [job_row(job).started_at for job in jobs] == list(held.values())


def test_batch_renewal_writes_each_jobs_own_lease_start_and_progress():
    """Numbers, leases and progress that differ within one heartbeat stay apart."""
    again = claim_again(sweep_expired_lease(job_with_expired_lease()))
    jobs = [claimed_job(), claimed_job(lease_seconds=300), claimed_job(), again]
    held = {job.key: now_plus(at) for at, job in enumerate(jobs)}
    told = {jobs[2].key: "[1, 2]", again.key: "[2, 2]"}

    renewals = heartbeat.renew(
        held, worker=WORKER, lease=LEASE, using="default", progress=told, now=now_plus(10)
    )

    assert renewals == dict.fromkeys(held, Renewal.RENEWED)
    assert [job_row(job).lease_expires_at for job in jobs] == [
        now_plus(10 + n) for n in (LEASE, 300, LEASE, LEASE)
    ]
    assert [job_row(job).started_at for job in jobs] == [now_plus(at) for at in range(4)]
    assert [job_row(job).progress for job in jobs] == [None, None, [1, 2], [2, 2]]


def test_renewal_of_an_unknown_job_returns_lost():
    """G9: a job that never was is lost."""
    key = AttemptKey(new_id(), 1)

    renewals = heartbeat.renew({key: None}, worker=WORKER, lease=9, using="default", now=NOW)

    assert renewals == {key: Renewal.LOST}


def register_test_worker(*, name=WORKER, now=NOW, **changes):
    values = {
        "host": "höst",
        "pid": 7,
        "started_at": NOW,
        "queues": ["mail", "video"],
        "names": ["a", "b"],
        "concurrency": 4,
        "version": "0.1.0",
    }
    register_worker(name=name, using="default", now=now, **values | changes)


def test_registering_a_worker_again_updates_its_row():
    """A worker's row is written by its first heartbeat and says from then on when it was last seen."""
    register_test_worker()
    register_test_worker(now=now_plus(10), queues=None, names=["c"], concurrency=8)

    [worker] = Worker.objects.all()
    assert (worker.name, worker.host, worker.pid) == (WORKER, "höst", 7)
    assert (worker.started_at, worker.seen_at) == (NOW, now_plus(10))
    assert (worker.queues, worker.names, worker.concurrency) == (None, ["c"], 8)


def test_worker_names_are_case_sensitive():
    """Each worker has its own row; names that differ only in case are two workers."""
    register_test_worker(name="host:1:a"), register_test_worker(name="host:1:A")

    assert set(Worker.objects.values_list("name", flat=True)) == {"host:1:a", "host:1:A"}


def test_unregister_worker_deletes_only_its_own_row():
    """A worker that ends in order takes its row with it."""
    register_test_worker(), register_test_worker(name=OTHER_WORKER)

    unregister_worker(WORKER, using="default")
    unregister_worker(WORKER, using="default")

    assert [worker.name for worker in Worker.objects.all()] == [OTHER_WORKER]
