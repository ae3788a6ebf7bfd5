"""Release: what a worker holds without knowing it goes back, at no cost (G2, G11)."""

from __future__ import annotations

import pytest

from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.store.claim.release import release_unknown_leases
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
    now_plus,
    ready_job,
    snapshot_tables,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("each_engine")]


def release_leases_except(*known, worker=WORKER, now=NOW):
    return release_unknown_leases([job.key for job in known], worker=worker, using="default", now=now)


def test_unknown_lease_is_released_without_a_failure():
    """G11: a job of a lost claim is READY again, due as before, without a failure or an attempt."""
    job = claimed_job(now=now_plus(-9), failures=1)

    assert release_leases_except() == [job.key]

    back = job_row(job)
    assert (back.state, back.failures, back.attempt) == (JobState.READY, 1, 1)
    assert (back.due_at, back.cause, back.finished_at) == (now_plus(-9), "", None)
    assert (back.worker, back.lease_expires_at) == ("", None)
    assert attempts_of(job) == []
    assert claim_again(job).attempt == 2


def test_known_lease_is_not_released():
    """G2: what the worker knows is running, and stays."""
    known, unknown = claimed_job(), claimed_job()
    before = job_row(known)

    assert release_leases_except(known) == [unknown.key]
    assert vars(job_row(known)) | {"_state": 0} == vars(before) | {"_state": 0}
    assert job_row(known).state == JobState.RUNNING


def test_lease_is_released_if_only_an_earlier_attempt_is_known():
    """G2: it is the attempt that is known, so that a lost claim of a job held before goes back."""
    old = job_with_expired_lease()
    new = AttemptKey(old.job_id, 2)
    job_row(old).delete()
    claimed_job(id=old.job_id, attempt=1)

    assert release_leases_except(old) == [new]


@pytest.mark.parametrize("failures", [0, 2])
def test_released_job_with_a_cancel_request_is_cancelled(failures):
    """G8: an unknown job whose cancel was requested is CANCELLED."""
    job = claimed_job(cancel_requested_at=NOW, failures=failures)

    assert release_leases_except(now=now_plus(1)) == [job.key]

    ended = job_row(job)
    assert (ended.state, ended.cause) == (JobState.CANCELLED, "cancel requested")
    assert (ended.finished_at, ended.failures) == (now_plus(1), failures)
    assert attempts_of(job) == []


def test_other_workers_leases_are_not_released():
    """G4: a worker hands back under its own name only."""
    claimed_job(worker=OTHER_WORKER), claimed_job(worker=WORKER.upper()), ready_job()
    before = snapshot_tables()

    assert release_leases_except() == []
    assert snapshot_tables() == before


def test_lapsed_leases_stay_for_the_sweep():
    """G6: a lease that is over counts as a failure, so it is not handed back."""
    claimed_job(now=now_plus(-LEASE))
    before = snapshot_tables()

    assert release_leases_except() == []
    assert snapshot_tables() == before


def test_release_uses_the_database_clock_by_default():
    """G10: without a virtual clock the database's tells which leases are live."""
    live, _dead = claimed_job(now=None, cancel_requested_at=NOW), claimed_job(now=None, lease=0)

    assert release_leases_except(now=None) == [live.key]
    assert job_row(live).finished_at > job_row(live).enqueued_at


def test_repeated_release_finds_nothing():
    """G2: a release whose reply was lost is simply repeated."""
    claimed_job()
    release_leases_except()
    before = snapshot_tables()

    assert release_leases_except() == []
    assert snapshot_tables() == before
