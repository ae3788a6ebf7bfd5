"""Operate: cancel and requeue do what they say, in every state and under every race (G8)."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_backwave.base.ids import new_id
from django_backwave.core.actions import CancelResult, RequeueResult
from django_backwave.core.outcome import Released
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import REQUEUEABLE, TERMINAL, TRANSITIONS, JobState
from django_backwave.models import Action, Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate import actions
from tests.store.races import needs_row_locks, race_in_rounds, run_behind_transaction, settle_with_retries
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    attempts_of,
    claim,
    claim_again,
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

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

CANCELLED, ASKED, FINISHED = CancelResult
ROUNDS = 20


def cancel(*job_ids, using="default", now=NOW):
    results = actions.cancel(job_ids, using=using, now=now)
    return [results.get(job_id) for job_id in job_ids]


def requeue(*job_ids, now=NOW, **options):
    results = actions.requeue(job_ids, using="default", now=now, **options)
    return [results.get(job_id) for job_id in job_ids]


@pytest.mark.parametrize("state", [JobState.WAITING, JobState.READY])
def test_cancel_of_an_unclaimed_job_takes_effect_immediately(state):
    """G8: a job that nobody has claimed is cancelled at once and never runs."""
    job = ready_job(state=state)

    assert cancel(job.pk, now=now_plus(1)) == [CANCELLED]

    ended = job_row(job)
    assert (ended.state, ended.cause) == (JobState.CANCELLED, "cancel requested")
    assert (ended.finished_at, ended.cancel_requested_at) == (now_plus(1), now_plus(1))
    assert claim("default", 9, worker=WORKER, lease=9, using="default", now=now_plus(2)) == []


def test_cancel_of_a_running_job_flags_it_and_keeps_its_lease():
    """G8: a running job is flagged and keeps its lease; asking again changes nothing."""
    job = claimed_job()

    assert cancel(job.job_id, now=now_plus(1)) == [ASKED]
    assert cancel(job.job_id, now=now_plus(2)) == [ASKED]

    asked = job_row(job)
    assert (asked.state, asked.worker, asked.attempt) == (JobState.RUNNING, WORKER, 1)
    assert (asked.cancel_requested_at, asked.finished_at, asked.cause) == (now_plus(1), None, "")
    assert asked.lease_expires_at == now_plus(LEASE)


@pytest.mark.parametrize("state", sorted(TERMINAL))
def test_cancel_of_a_finished_job_changes_nothing(state):
    """G8: no terminal job is changed."""
    job = ready_job(state=state, finished_at=now_plus(-1), cause="as it was")
    before = snapshot_tables()

    assert cancel(job.pk) == [FINISHED]
    assert snapshot_tables() == before


def test_cancel_of_a_job_with_an_expired_lease_takes_effect_at_the_sweep():
    """G8: a job whose worker fell silent ends CANCELLED when it is swept."""
    job = job_with_expired_lease()

    assert cancel(job.job_id) == [ASKED]
    expire(jitter=float, using="default", now=NOW)
    assert job_row(job).state == JobState.CANCELLED


def test_cancel_of_several_jobs_returns_a_result_for_each():
    """G8: one call may cancel jobs of every state; those that are not there are left out."""
    running, ended = claimed_job().job_id, ready_job(state=JobState.SUCCEEDED).pk
    pending, bystander = ready_job().pk, ready_job()

    told = cancel(ended, running, new_id(), pending)

    assert told == [FINISHED, ASKED, None, CANCELLED]
    assert cancel() == []
    assert job_row(bystander).state == JobState.READY


def test_cancel_and_requeue_use_the_database_clock_by_default():
    """G10: without a virtual clock the database's is written."""
    job = ready_job(now=None)

    cancel(job.pk, now=None)
    assert job_row(job).finished_at >= job_row(job).enqueued_at
    requeue(job.pk, now=None)
    assert job_row(job).due_at >= job.due_at


def test_cancel_and_requeue_make_only_valid_state_transitions():
    """G8: cancel and requeue make no move that the table of legal moves does not know."""
    for operation in (cancel, requeue):
        for state in set(JobState) - {JobState.RUNNING}:
            job = ready_job(state=state)
            operation(job.pk)
            moved = JobState(job_row(job).state)
            assert moved is state or moved in TRANSITIONS[state]


def test_cancel_and_requeue_record_an_action_per_changed_job():
    """An action's row says who did what to which job, once for each job that changed."""
    pending, running, dead = ready_job(), claimed_job(), ready_job(state=JobState.DEAD_LETTERED)
    everything = [pending.pk, running.job_id, dead.pk]

    actions.cancel(everything, actor="7 anna", using="default", now=NOW)
    actions.requeue(everything, actor="8 ben", using="default", now=now_plus(1))
    cancel(dead.pk)  # by nobody in particular

    assert set(Action.objects.values_list("actor", "verb", "job_id", "result", "at")) == {
        ("7 anna", "cancel", pending.pk, "cancelled", NOW),
        ("7 anna", "cancel", running.job_id, "asked to stop", NOW),
        ("8 ben", "requeue", pending.pk, "requeued", now_plus(1)),
        ("8 ben", "requeue", dead.pk, "requeued", now_plus(1)),
    }


# Cancel against a claim, a release and a sweep.


@committing
@pytest.mark.slow
def test_cancel_racing_a_claim_either_cancels_or_flags_the_job():
    """G8: of a cancel and a claim one comes first, and the answer says which."""
    jobs = [ready_job(queue=f"queue-{number}") for number in range(ROUNDS)]

    def ask(number):
        return claim(jobs[number].queue, 1, worker=WORKER, lease=9, using="default", now=NOW)

    told, claims = race_in_rounds(ROUNDS, lambda number: cancel(jobs[number].pk)[0], ask)

    for job, answer, taken in zip(jobs, told, claims, strict=True):
        # A claim that passed over the row while the cancel held it comes again.
        assert ask(jobs.index(job)) == []
        assert (answer, len(taken)) in [(CANCELLED, 0), (ASKED, 1)]
        if taken:
            assert settle_reports(make_report(taken[0], FAILED)) == [SettleVerdict.CANCELLED]
        assert job_row(job).state == JobState.CANCELLED


@committing
@pytest.mark.slow
@pytest.mark.parametrize("outcome", [Released(), FAILED, SUCCEEDED], ids=["release", "fail", "ok"])
def test_cancel_racing_a_settle_wins_unless_the_job_succeeded(outcome):
    """G8: a cancel that meets an outcome wins, unless that is success: then it is told so."""
    jobs = [claimed_job() for _ in range(ROUNDS)]

    def end(number):
        return settle_with_retries(make_report(jobs[number], outcome))

    told, verdicts = race_in_rounds(ROUNDS, lambda number: cancel(jobs[number].job_id)[0], end)

    assert set(verdicts) <= {SettleVerdict.APPLIED, SettleVerdict.CANCELLED}
    for job, answer in zip(jobs, told, strict=True):
        succeeded = outcome == SUCCEEDED
        assert answer in ((FINISHED, ASKED) if succeeded else (CANCELLED, ASKED))
        assert job_row(job).state == (JobState.SUCCEEDED if succeeded else JobState.CANCELLED)
        assert len(attempts_of(job)) == 1


@committing
@pytest.mark.slow
def test_cancel_racing_a_release_cancels_the_job():
    """G8: a job that is handed back by a worker that lost its claim's reply stays cancelled."""
    jobs = [claimed_job(worker=f"worker-{number}") for number in range(ROUNDS)]

    def hand_back(number):
        return release_unknown_leases([], worker=f"worker-{number}", using="default", now=NOW)

    told, _ = race_in_rounds(ROUNDS, lambda number: cancel(jobs[number].job_id)[0], hand_back)

    for number, (job, answer) in enumerate(zip(jobs, told, strict=True)):
        hand_back(number)
        assert answer in (CANCELLED, ASKED)
        assert job_row(job).state == JobState.CANCELLED


@committing
@pytest.mark.slow
def test_cancel_racing_a_sweep_cancels_the_job():
    """G8: a job that is swept at the same instant never runs again either."""
    jobs = [claimed_job(now=now_plus(number - LEASE)) for number in range(ROUNDS)]

    def sweep(number):
        expire(jitter=float, using="default", now=now_plus(number))

    told, _ = race_in_rounds(ROUNDS, lambda number: cancel(jobs[number].job_id)[0], sweep)

    sweep(ROUNDS)
    assert set(told) <= {CANCELLED, ASKED}
    assert {job_row(job).state for job in jobs} == {JobState.CANCELLED}
    assert {job_row(job).attempt for job in jobs} == {1}


@committing
def test_cancel_waits_for_an_uncommitted_claim_and_flags_the_job():
    """G8: a cancel that comes while a claim has not committed waits, and finds the job running."""
    job = ready_job()

    told = run_behind_transaction(
        lambda other: claim("default", 1, worker=WORKER, lease=9, using=other, now=NOW),
        lambda: cancel(job.pk),
    )

    assert told == [ASKED]
    assert job_row(job).cancel_requested_at == NOW


@committing
@pytest.mark.parametrize("outcome", [Released(), FAILED, SUCCEEDED], ids=["release", "fail", "ok"])
def test_cancel_waits_for_an_uncommitted_settle_and_cancels_unless_it_succeeded(outcome):
    """G8: a cancel that comes while an outcome has not committed waits, and ends what is left."""
    job = claimed_job()

    told = run_behind_transaction(
        lambda other: settle_reports(make_report(job, outcome), using=other), lambda: cancel(job.job_id)
    )

    succeeded = outcome == SUCCEEDED
    assert told == [FINISHED if succeeded else CANCELLED]
    assert job_row(job).state == (JobState.SUCCEEDED if succeeded else JobState.CANCELLED)


@committing
@pytest.mark.parametrize("first", ["hand-back", "sweep"])
def test_cancel_waits_for_an_uncommitted_release_or_sweep_and_cancels(first):
    """G8: a cancel that comes while a job is handed back or swept waits, and then cancels it."""
    job = job_with_expired_lease()

    def give_back(other):
        if first == "sweep":
            assert expire(jitter=float, using=other, now=NOW)
        else:
            assert release_unknown_leases([], worker=WORKER, using=other, now=now_plus(-1))

    assert run_behind_transaction(give_back, lambda: cancel(job.job_id)) == [CANCELLED]
    assert job_row(job).state == JobState.CANCELLED


@committing
def test_settle_release_and_sweep_skip_a_job_with_an_uncommitted_cancel():
    """G8: what comes while a cancel has not committed passes over the job; then it is CANCELLED."""
    needs_row_locks()
    job = job_with_expired_lease()
    with second_connection() as other, transaction.atomic(using=other):
        assert cancel(job.job_id, using=other) == [ASKED]
        assert settle_reports(make_report(job, Released()), now=now_plus(-1)) == [SettleVerdict.LOCKED]
        assert release_unknown_leases([], worker=WORKER, using="default", now=now_plus(-1)) == []
        assert expire(jitter=float, using="default", now=NOW) == []

    assert settle_reports(make_report(job, Released()), now=now_plus(-1)) == [SettleVerdict.CANCELLED]
    assert job_row(job).state == JobState.CANCELLED


@committing
def test_requeue_during_an_uncommitted_requeue_and_claim_is_refused():
    """G8: of two requeues at the same instant one sends the job back, and a claim keeps it."""
    job = ready_job(state=JobState.DEAD_LETTERED)

    def requeue_and_claim(other):
        actions.requeue([job.pk], using=other, now=NOW)
        assert claim("default", 1, worker=WORKER, lease=9, using=other, now=NOW)

    told = run_behind_transaction(requeue_and_claim, lambda: requeue(job.pk))

    assert told == [RequeueResult.NOT_REQUEUEABLE]
    assert job_row(job).state == JobState.RUNNING


@committing
def test_claim_skips_a_job_with_an_uncommitted_cancel():
    """G8: a claim that comes while a cancel has not committed leaves the job alone, for good."""
    needs_row_locks()
    job = ready_job()
    with second_connection() as other, transaction.atomic(using=other):
        assert cancel(job.pk, using=other) == [CANCELLED]
        assert claim("default", 1, worker=WORKER, lease=9, using="default", now=NOW) == []

    assert claim("default", 1, worker=WORKER, lease=9, using="default", now=NOW) == []


@pytest.mark.parametrize("state", sorted(REQUEUEABLE))
def test_requeue_clears_cause_output_failures_and_timestamps(state):
    """G8: requeue clears exactly what belongs to the past, keeps the attempt, and is due now."""
    marks = {
        name: now_plus(-number)
        for number, name in enumerate(
            ("cancel_requested_at", "unroutable_since", "expires_at", "started_at", "finished_at"),
            start=1,
        )
    }
    job = ready_job(state=state, attempt=7, failures=3, cause="x", output=[1], **marks)
    before = Job.objects.values().get(pk=job.pk)

    assert requeue(job.pk, now=now_plus(50)) == [RequeueResult.REQUEUED]

    cleared = dict.fromkeys(marks) | {"cause": "", "output": None, "failures": 0}
    expected = before | cleared | {"state": JobState.READY, "due_at": now_plus(50)}
    assert Job.objects.values().get(pk=job.pk) == expected


def test_requeue_may_keep_the_failures():
    """An operator may send a job back with its failures, so that it has the tries it has left."""
    job = ready_job(state=JobState.CANCELLED, failures=2)

    requeue(job.pk, reset_failures=False)

    assert job_row(job).failures == 2


@pytest.mark.parametrize("state", sorted(set(JobState) - REQUEUEABLE - {JobState.RUNNING}))
def test_requeue_refuses_waiting_ready_and_succeeded_jobs(state):
    """G8: what has not ended, or succeeded, is not sent back, and not changed."""
    job = ready_job(state=state)
    before = snapshot_tables()

    assert requeue(job.pk, new_id()) == [RequeueResult.NOT_REQUEUEABLE, None]
    assert snapshot_tables() == before


def test_requeue_refuses_a_running_job():
    """G3: nothing takes a running job from its worker."""
    job = claimed_job()
    before = snapshot_tables()

    assert requeue(job.job_id) == [RequeueResult.NOT_REQUEUEABLE]
    assert snapshot_tables() == before


def test_a_cancelled_job_runs_again_after_requeue():
    """G8: requeue takes the cancel back, so that the next attempt's outcome counts."""
    job = claimed_job()
    cancel(job.job_id)
    settle_reports(make_report(job, FAILED))
    requeue(job.job_id)

    again = claim_again(job)

    assert again.attempt == 2
    assert settle_reports(make_report(again)) == [SettleVerdict.APPLIED]
    assert job_row(job).state == JobState.SUCCEEDED


@committing
def test_cancel_and_requeue_roll_back_with_the_callers_transaction():
    """G1: cancel and requeue are undone with the transaction that they were called in."""
    ready_job(), ready_job(state=JobState.DEAD_LETTERED)
    before = snapshot_tables()

    with pytest.raises(ZeroDivisionError), transaction.atomic():
        ids = [job["id"] for job in before[0]]
        cancel(*ids)
        requeue(*ids)
        raise ZeroDivisionError

    assert snapshot_tables() == before
