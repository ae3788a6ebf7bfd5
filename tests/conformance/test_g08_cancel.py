"""G8: cancel is at once before the start, asked for or enforced afterwards, and final but for a success."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_backwave.core.actions import CancelResult, RequeueResult
from django_backwave.core.outcome import Cancelled, Failed, Released, Snoozed, TimedOut, Unroutable
from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.core.states import TERMINAL, JobState
from django_backwave.models import Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.running.heartbeat import renew
from tests.features.runners import support as runners
from tests.store.races import run_concurrently
from tests.support.factories import (
    ERROR,
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    attempt_outcomes,
    claim,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
    snapshot_tables,
)
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker.support import (
    enqueue,
    reload_job,
    start_blocking_job,
    wait_for_state,
    worker,
)

pytestmark = [pytest.mark.guarantee("G8"), pytest.mark.django_db(transaction=True)]


def cancel_job(job, now=NOW):
    """Request the cancel of a job, and return what that did."""
    [result] = cancel([job.pk if isinstance(job, Job) else job.job_id], using="default", now=now).values()
    return result


def claim_due_jobs(now=NOW):
    return claim("default", 99, worker=WORKER, lease=LEASE, using="default", now=now)


@pytest.mark.parametrize("state", [JobState.READY, JobState.WAITING], ids=str)
def test_a_job_that_nobody_has_claimed_is_cancelled_at_once(state):
    job = ready_job(state=state.value)

    assert cancel_job(job) is CancelResult.CANCELLED
    assert (job_row(job).state, job_row(job).finished_at, job_row(job).cause) == (
        JobState.CANCELLED,
        NOW,
        "cancel requested",
    )
    assert claim_due_jobs() == []


def test_cancel_flags_a_running_job_and_the_next_heartbeat_reports_it():
    job = claimed_job()

    assert cancel_job(job) is CancelResult.ASKED_TO_STOP
    assert (job_row(job).state, job_row(job).cancel_requested_at) == (JobState.RUNNING, NOW)
    learnt = renew({job.key: None}, worker=WORKER, lease=LEASE, using="default", now=now_plus(1))
    assert learnt == {job.key: Renewal.CANCEL_REQUESTED}
    assert job_row(job).lease_expires_at == now_plus(1 + LEASE), (
        "and the lease goes on, for the handler still runs"
    )


ENDS = {
    "failed": FAILED,
    "gave up": Failed(ERROR, final=True),
    "timed out": TimedOut(ERROR),
    "snoozed": Snoozed(5),
    "released": Released(),
    "unroutable": Unroutable("no such name"),
    "cancelled": Cancelled(),
}


@pytest.mark.parametrize("outcome", ENDS.values(), ids=ENDS)
def test_after_a_cancel_request_every_outcome_but_success_cancels_the_job(outcome):
    job = claimed_job()
    cancel_job(job)

    assert settle_reports(make_report(job, outcome)) == [SettleVerdict.CANCELLED]
    assert (job_row(job).state, job_row(job).cause) == (JobState.CANCELLED, "cancel requested")
    assert attempt_outcomes(job) == [(1, "cancelled")]
    assert claim_due_jobs(now_plus(10**6)) == [], "it never runs again by itself"


def test_success_after_a_cancel_request_is_recorded_as_succeeded():
    job = claimed_job()
    cancel_job(job)

    assert settle_reports(make_report(job, SUCCEEDED)) == [SettleVerdict.APPLIED]
    assert job_row(job).state == JobState.SUCCEEDED


def test_the_sweep_of_a_cancelled_job_writes_cancelled():
    job = job_with_expired_lease()
    cancel_job(job)

    expire(jitter=lambda: 0.0, using="default", now=NOW)

    assert (job_row(job).state, job_row(job).cause) == (JobState.CANCELLED, "cancel requested")


def test_releasing_a_job_with_a_cancel_request_cancels_it():
    job = claimed_job()
    cancel_job(job)

    release_unknown_leases([], worker=WORKER, using="default", now=NOW)

    assert (job_row(job).state, attempt_outcomes(job)) == (JobState.CANCELLED, [])


@pytest.mark.parametrize("state", sorted(TERMINAL), ids=str)
def test_cancel_leaves_a_finished_job_unchanged(state):
    job = ready_job(state=state.value, finished_at=NOW)
    before = snapshot_tables()

    assert cancel_job(job, now=now_plus(9)) is CancelResult.ALREADY_FINISHED
    assert snapshot_tables() == before


def test_a_second_request_keeps_the_time_of_the_first():
    job = claimed_job()
    cancel_job(job)
    cancel_job(job, now=now_plus(9))

    assert job_row(job).cancel_requested_at == NOW


def test_cancel_racing_a_claim_either_cancels_or_flags_the_job():
    """One statement decides for each row, so that a job which moves from READY to RUNNING is not missed."""
    for _ in range(10):
        job = ready_job()
        _, result = run_concurrently(claim_due_jobs, lambda job=job: cancel_job(job))
        now = job_row(job)

        if result is CancelResult.CANCELLED:
            assert (now.state, now.attempt) == (JobState.CANCELLED, 0)
        else:
            assert (now.state, now.cancel_requested_at) == (JobState.RUNNING, NOW)


@pytest.mark.parametrize("state", [JobState.CANCELLED, JobState.DEAD_LETTERED, JobState.QUARANTINED], ids=str)
def test_requeue_clears_cause_output_failures_and_timestamps(state):
    told = dict.fromkeys(
        ("cancel_requested_at", "unroutable_since", "expires_at", "finished_at", "started_at"), NOW
    )
    job = ready_job(state=state.value, cause="cancel requested", output="1", attempt=3, failures=2, **told)

    results = requeue([job.pk], using="default", now=now_plus(9))

    again = job_row(job)
    assert results == {job.pk: RequeueResult.REQUEUED}
    assert (again.state, again.due_at, again.cause, again.output) == (JobState.READY, now_plus(9), "", None)
    assert [getattr(again, column) for column in told] == [None] * 5
    assert (again.attempt, again.failures) == (3, 0)
    assert [taken.attempt for taken in claim_due_jobs(now_plus(9))] == [4]


def test_a_cancel_belongs_to_the_callers_transaction():
    job = ready_job()
    with second_connection() as other:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            cancel_job(job)
            raise ZeroDivisionError
        assert Job.objects.using(other).get().state == JobState.READY


@pytest.mark.slow
def test_cancel_stops_a_running_handler_and_a_queued_job_never_starts(tmp_path):
    """The second one may be claimed already, ahead of the one slot: then it is cancelled without running."""
    with worker("--poll", "0.1", "--concurrency", "1"):
        held = start_blocking_job(tmp_path / "job", "wait_for_go_file_or_stop")
        behind = enqueue("write_to_journal", tmp_path / "journal", "it ran")
        cancel([behind.pk, held.job.pk], using="default")
        wait_for_state(held.job, JobState.CANCELLED)
        wait_for_state(behind, JobState.CANCELLED)

    assert read_journal(tmp_path / "journal") == []
    assert "told of the cancel" in held.journal
    assert reload_job(held.job).attempt == 1


@pytest.mark.slow
def test_cancel_kills_the_runner_of_an_unresponsive_handler(tmp_path):
    with runners.worker(tmp_path, BACKWAVE_TEST_BEAT_EVERY="0.1"):
        job = runners.enqueue("trigger_fault", "stuck", "hold_the_gil", max_attempts=3)
        runner, child = runners.wait_for_pids(tmp_path / "stuck")
        wait_until(lambda: reload_job(job).progress)

        assert cancel_job(job, now=None) is CancelResult.ASKED_TO_STOP

        assert wait_for_state(job, JobState.CANCELLED).failures == 0
        assert not is_alive(runner)
        runners.wait_until_gone([child])
