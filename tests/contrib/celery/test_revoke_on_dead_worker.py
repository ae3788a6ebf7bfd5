"""A revoke of a task whose worker has died or is frozen."""

from datetime import timedelta
from unittest import mock

import pytest
from celery import chord, signals
from celery.exceptions import TaskRevokedError

from django_backwave import JobState, why
from django_backwave.core.outcome import RETURNED_NONE
from django_backwave.core.protocol import Report, SettleVerdict
from django_backwave.models import Job, Worker
from django_backwave.store.claim.claim import claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.running import celery_marks as store
from django_backwave.store.settle.settle import settle
from tests.contrib.celery.support import wait_for_result, worker
from tests.monitoring.why.support import register_live_worker
from tests.support.processes import read_journal, wait_until
from tests.worker.support import end_lease

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def start_first_task(*, silent_for):
    """Start the first task on a worker that was last seen so many seconds ago."""
    [job] = claim(ClaimRequest("celery", 1, 1, 60.0), worker="w", using="default").jobs
    store.mark_started(job.key, worker="w", using="default")
    register_live_worker("w", now=job.claimed_at - timedelta(seconds=silent_for))
    return job


@pytest.mark.parametrize(
    ("silent_for", "terminate", "state"),
    [(31, True, "REVOKED"), (-600, True, "PENDING"), (31, False, "PENDING")],
)
def test_terminate_marks_the_result_revoked_if_the_worker_is_unresponsive(
    tasks, silent_for, terminate, state
):
    sent = tasks.add.delay(1, 2)
    job = start_first_task(silent_for=silent_for)

    sent.revoke(terminate=terminate)

    assert (sent.state, Job.objects.get().state) == (state, JobState.RUNNING)
    assert ("A cancel is pending" in why(job.job_id).reasons[0].text) is (state == "REVOKED")


def test_frozen_worker_can_still_record_its_outcome_after_terminate(tasks, chord_member_states):
    sent = chord([tasks.add.s(1, 2)])(tasks.total.s()).parent[0]
    job = start_first_task(silent_for=31)

    with mock.patch.object(signals.task_revoked, "send") as send:
        sent.revoke(terminate=True)
    assert (sent.state, chord_member_states, send.called) == ("REVOKED", [], False)

    verdicts = settle(
        [Report(job, RETURNED_NONE, 0.0, 0.0)], worker="w", unroutable_grace=60.0, using="default"
    )
    assert list(verdicts.values()) == [SettleVerdict.APPLIED]


def test_a_result_that_the_dead_worker_has_stored_stays(tasks):
    sent = tasks.add.delay(1, 2)
    start_first_task(silent_for=31)
    sent.backend.mark_as_failure(sent.id, KeyError())

    sent.revoke(terminate=True)

    assert sent.state == "FAILURE"


def test_revoke_succeeds_during_a_result_backend_outage(tasks, caplog):
    sent = tasks.add.delay(1, 2)
    start_first_task(silent_for=31)

    with mock.patch.object(tasks.app.backend, "_store_result", side_effect=OSError):
        sent.revoke(terminate=True)

    assert Job.objects.get().cancel_requested_at is not None
    assert "action=result_not_stored" in caplog.text


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_another_worker_reports_a_revoke_that_came_right_after_the_kill(tasks):
    with worker("-c", "1") as process:
        sent = tasks.sleeps.delay("once")
        wait_until(lambda: "once" in read_journal(tasks.JOURNAL) and Worker.objects.exists())
        process.end()
    seen_at = Worker.objects.get().seen_at
    Worker.objects.update(seen_at=seen_at + timedelta(minutes=10))
    sent.revoke(terminate=True)
    assert sent.state == "PENDING"
    Worker.objects.update(seen_at=seen_at - timedelta(seconds=30))

    with worker("-c", "1"):
        assert isinstance(wait_for_result(sent), TaskRevokedError)
        assert Job.objects.get().state == JobState.RUNNING
        end_lease(Job.objects.get())
        wait_until(lambda: Job.objects.get().state == JobState.CANCELLED)
    assert read_journal(tasks.JOURNAL).count("once") == 1
