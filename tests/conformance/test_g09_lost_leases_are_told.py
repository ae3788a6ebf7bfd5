"""G9: a running handler learns that its lease is lost, and nothing that it reports is recorded."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from django_backwave.core.protocol import Renewal
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.running.heartbeat import renew
from tests.support.factories import LEASE, NOW, OTHER_WORKER, WORKER, claim_again, claimed_job, now_plus
from tests.worker import support
from tests.worker.support import (
    BlockingJob,
    attempt_history,
    reload_job,
    start_blocking_job,
    wait_for_state,
    worker,
)

pytestmark = [pytest.mark.guarantee("G9"), pytest.mark.django_db(transaction=True)]


def renew_lease(job, now=NOW):
    return renew({job.key: None}, worker=WORKER, lease=LEASE, using="default", now=now)


def reassign_to_other_worker(job):
    """Give a running job to a stranger, as after a sweep and a claim."""
    end = datetime.now(UTC) + timedelta(hours=1)
    Job.objects.filter(pk=job.pk).update(worker=OTHER_WORKER, attempt=2, lease_expires_at=end)


def test_heartbeat_for_a_swept_lease_returns_lost():
    job = claimed_job()
    expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
    assert renew_lease(job, now_plus(LEASE)) == {job.key: Renewal.LOST}

    claim_again(job, now=now_plus(LEASE))
    assert renew_lease(job, now_plus(LEASE)) == {job.key: Renewal.LOST}, (
        "another attempt of the same worker is another's"
    )


def test_one_lost_lease_does_not_affect_other_renewals():
    lost, kept = claimed_job(now=now_plus(-LEASE)), claimed_job()

    learnt = renew(dict.fromkeys((lost.key, kept.key)), worker=WORKER, lease=LEASE, using="default", now=NOW)

    assert learnt == {lost.key: Renewal.LAPSED, kept.key: Renewal.RENEWED}


@pytest.mark.slow
def test_handler_sees_its_lost_lease_and_its_result_is_not_recorded(tmp_path):
    with worker("--poll", "0.1") as process:
        held = start_blocking_job(tmp_path / "job", "wait_for_lost_lease")
        reassign_to_other_worker(held.job)
        held.wait_for("ended 1")
        held.go()
        process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale", "refused=")

    assert attempt_history(held.job) == []
    assert (reload_job(held.job).worker, reload_job(held.job).output) == (OTHER_WORKER, None)


@pytest.mark.slow
def test_raise_if_stopped_stops_a_handler_that_lost_its_lease(tmp_path):
    """`raise_if_stopped()` raises, so that it ends although nobody says `go`."""
    with worker("--poll", "0.1") as process:
        held = start_blocking_job(tmp_path / "job", "wait_for_go_file_or_stop")
        reassign_to_other_worker(held.job)
        process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale")

    assert held.journal == ["started 1"]


@pytest.mark.slow
def test_async_handler_is_cancelled_when_its_lease_is_lost(tmp_path):
    with support.worker("--poll", "0.1", BACKWAVE_TEST_MODULES="tests.worker.async_handlers"):
        held = BlockingAsyncJob(tmp_path / "job")
        held.wait_for("started 1")
        reassign_to_other_worker(held.job)
        held.wait_for("cancelled")

    assert reload_job(held.job).output is None


class BlockingAsyncJob(BlockingJob):
    """An async job that waits for its file `go`."""

    def __init__(self, folder):
        folder.mkdir()
        self.folder = folder
        name = "tests.worker.async_handlers.wait_for_go_file"
        self.job = support.ready_job(now=None, name=name, payload=support._payload([folder]))


@pytest.mark.slow
def test_next_attempt_succeeds_after_a_lost_lease(tmp_path):
    with worker("--poll", "0.1"):
        held = start_blocking_job(tmp_path / "job", "wait_for_lost_lease")
        Job.objects.filter(pk=held.job.pk).update(lease_expires_at=datetime.now(UTC) - timedelta(seconds=1))
        wait_for_state(held.job, JobState.SUCCEEDED)
        held.go()

    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]
