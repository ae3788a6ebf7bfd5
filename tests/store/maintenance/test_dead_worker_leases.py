"""The leases of a worker whose process has ended: disposed of at once, and for good (G2, G3, G6, G8, G11)."""

from __future__ import annotations

import pytest

from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.maintenance import expire as expiring
from tests.store.races import rows_locked
from tests.support.factories import (
    NOW,
    OTHER_WORKER,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)


def expire_dead_worker_leases(worker=WORKER, *, ordered=False, jitter=float, limit=100, now=NOW):
    return expiring.expire_dead_worker(
        worker, ordered=ordered, jitter=jitter, limit=limit, using="default", now=now
    )


def test_dead_workers_unexpired_lease_is_abandoned():
    """G2, G6: as the sweep would do later, with the same failure and the same history."""
    job = claimed_job(now=now_plus(-5))

    [settled] = expire_dead_worker_leases()

    assert (settled.key, settled.worker, settled.state) == (job.key, WORKER, JobState.READY)
    back = job_row(job)
    assert (back.state, back.failures, back.attempt, back.due_at) == (JobState.READY, 1, 1, NOW)
    assert (back.worker, back.lease_expires_at, back.cause) == ("", None, "lease lapsed")
    assert attempt_outcomes(job) == [(1, "abandoned")]
    assert expire_dead_worker_leases() == [], "once is enough"


def test_other_workers_leases_are_untouched():
    """G3: their processes live, however long their leases have been over."""
    others = [claimed_job(worker=OTHER_WORKER), job_with_expired_lease(worker=OTHER_WORKER)]
    ready_job()

    assert expire_dead_worker_leases() == []
    assert {job_row(job).job_state for job in others} == {JobState.RUNNING}


def test_dead_workers_expired_leases_are_included():
    job = job_with_expired_lease()
    assert [settled.key for settled in expire_dead_worker_leases()] == [job.key]


def test_worker_death_on_the_last_attempt_dead_letters_the_job():
    """G6: a job that kills its processes ends among the dead letters, and not in a loop."""
    job = claimed_job(failures=2, max_attempts=3)

    [settled] = expire_dead_worker_leases()

    assert settled.state is job_row(job).job_state is JobState.DEAD_LETTERED


@pytest.mark.parametrize("ordered", [False, True])
def test_dead_workers_job_with_a_cancel_request_is_cancelled(ordered):
    """G8: it never runs again."""
    job = claimed_job(cancel_requested_at=now_plus(-1))

    [settled] = expire_dead_worker_leases(ordered=ordered)

    assert settled.state is job_row(job).job_state is JobState.CANCELLED
    assert (job_row(job).finished_at, job_row(job).cause) == (NOW, "cancel requested")


def test_deliberately_stopped_workers_jobs_are_released_without_a_failure():
    """G11: each attempt has its row, because a handler may start after the last heartbeat."""
    begun, unknown = claimed_job(failures=2, max_attempts=3), claimed_job()
    Job.objects.filter(pk=begun.job_id).update(started_at=now_plus(-9))

    settled = expire_dead_worker_leases(ordered=True)

    assert {lease.key for lease in settled} == {begun.key, unknown.key}
    assert {lease.state for lease in settled} == {JobState.READY}
    assert (job_row(begun).failures, job_row(unknown).failures) == (2, 0)
    assert (job_row(begun).worker, job_row(begun).lease_expires_at) == ("", None)
    assert attempt_outcomes(begun) == [(1, "released")]
    assert attempts_of(begun)[0].started_at == now_plus(-9)
    assert [(each.outcome, each.started_at) for each in attempts_of(unknown)] == [("released", None)]


def test_dead_workers_late_report_is_stale():
    """G4: a settle that the dead had sent finds nothing of its own any more."""
    job = claimed_job()
    expire_dead_worker_leases()

    assert settle_reports(make_report(job)) == [SettleVerdict.STALE]
    assert job_row(job).job_state is JobState.READY


def test_expire_dead_worker_respects_its_limit():
    for _ in range(5):
        claimed_job()

    assert [len(expire_dead_worker_leases(limit=2)) for _ in range(4)] == [2, 2, 1, 0]


@committing
def test_expire_dead_worker_skips_a_locked_row():
    """The next sweep finds it, and the other rows do not wait."""
    free, stuck = claimed_job(), claimed_job()

    with rows_locked(stuck):
        assert [lease.key for lease in expire_dead_worker_leases()] == [free.key]

    assert [lease.key for lease in expire_dead_worker_leases()] == [stuck.key]


def test_expire_dead_worker_skips_a_lease_taken_over_concurrently(monkeypatch):
    """G3: where rows cannot be locked."""
    job = claimed_job()
    look = expiring._abandoned_before

    def slow_look(job_ids, using):
        Job.objects.filter(pk=job.job_id).update(worker=OTHER_WORKER)
        return look(job_ids, using)

    monkeypatch.setattr(expiring, "_abandoned_before", slow_look)

    assert expire_dead_worker_leases() == []
    assert job_row(job).worker == OTHER_WORKER
