"""Operate on jobs that wait: reschedule, run now, change; one door each, guarded, recorded, under races."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_backwave.base.ids import new_id
from django_backwave.core.actions import ChangeResult, RescheduleResult
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job
from django_backwave.store.operate import change_jobs
from tests.store.races import needs_row_locks, race_in_rounds, run_behind_transaction
from tests.support.factories import (
    NOW,
    WORKER,
    claim,
    claimed_job,
    job_row,
    now_plus,
    ready_job,
    second_connection,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

ROUNDS = 15
PENDING = [JobState.WAITING, JobState.READY]
OTHERS = sorted(set(JobState) - {*PENDING, JobState.RUNNING})

LATER = now_plus(3600)
CALLS = {
    "reschedule": lambda ids, **options: change_jobs.reschedule(ids, LATER, **options),
    "run_now": change_jobs.run_now,
    "change": lambda ids, **options: change_jobs.change(ids, priority=7, queue="mail", **options),
}
WRITTEN = {
    "reschedule": {"due_at": LATER},
    "run_now": {"due_at": now_plus(9)},
    "change": {"priority": 7, "queue": "mail"},
}
every_call = pytest.mark.parametrize("verb", CALLS)


def run_operation(verb, *job_ids, using="default", now=NOW, actor=""):
    results = CALLS[verb](job_ids, using=using, now=now, actor=actor)
    return [results.get(job_id) and results[job_id].value for job_id in job_ids]


def past_tense(verb):
    return "changed" if verb == "change" else "rescheduled"


@every_call
@pytest.mark.parametrize("state", PENDING)
def test_operation_changes_only_its_own_columns_of_a_pending_job(verb, state):
    job, bystander = ready_job(state=state, due_at=now_plus(60)), ready_job()
    before = Job.objects.values().get(pk=job.pk)

    assert run_operation(verb, job.pk, new_id(), now=now_plus(9)) == [past_tense(verb), None]

    freed = {"state": JobState.READY} if verb == "run_now" else {}
    assert Job.objects.values().get(pk=job.pk) == before | WRITTEN[verb] | freed
    assert job_row(bystander).due_at == NOW
    assert job_row(bystander).queue == "default"


@every_call
def test_a_running_job_is_left_alone(verb):
    """G3: nothing takes a running job from its worker, nor moves it."""
    job = claimed_job()
    before = snapshot_tables()

    assert run_operation(verb, job.job_id, actor="7 anna") == ["running"]
    assert snapshot_tables() == before
    assert not Action.objects.exists()


@every_call
@pytest.mark.parametrize("state", OTHERS)
def test_a_finished_job_is_left_alone(verb, state):
    """G8: no terminal job is changed."""
    job = ready_job(state=state)
    before = snapshot_tables()

    assert run_operation(verb, job.pk, actor="7 anna") == ["already finished"]
    assert snapshot_tables() == before
    assert not Action.objects.exists()


def test_priority_and_queue_can_be_changed_independently():
    job = ready_job(priority=3, queue="mail")

    change_jobs.change([job.pk], priority=-100, using="default")
    assert (job_row(job).priority, job_row(job).queue) == (-100, "mail")
    change_jobs.change([job.pk], queue="other", using="default")
    assert (job_row(job).priority, job_row(job).queue) == (-100, "other")
    with pytest.raises(ValueError, match="a priority, a queue, or both"):
        change_jobs.change([job.pk], using="default")


def test_reschedule_run_now_and_change_record_actions_with_the_actor():
    job, other = ready_job(), claimed_job()
    for verb in CALLS:
        run_operation(verb, job.pk, other.job_id, actor="7 anna", now=now_plus(1))
        run_operation(verb, job.pk)  # by nobody in particular

    assert list(
        Action.objects.order_by("pk").values_list("actor", "verb", "job_id", "queue", "result", "at")
    ) == [
        ("7 anna", "reschedule", job.pk, "", "rescheduled to 2026-03-01 13:00:00 UTC", now_plus(1)),
        ("", "reschedule", job.pk, "", "rescheduled to 2026-03-01 13:00:00 UTC", NOW),
        ("7 anna", "run_now", job.pk, "", "due now", now_plus(1)),
        ("7 anna", "change", job.pk, "mail", "changed to priority 7", now_plus(1)),
    ]


def test_a_rescheduled_job_is_claimed_at_its_new_time():
    job = ready_job()
    run_operation("reschedule", job.pk)

    assert claim("default", 1, worker=WORKER, lease=9, using="default", now=now_plus(3599)) == []
    run_operation("run_now", job.pk, now=now_plus(10))
    assert [
        each.job_id for each in claim("default", 1, worker=WORKER, lease=9, using="default", now=now_plus(10))
    ] == [job.pk]


def test_run_now_uses_the_database_clock_by_default():
    """G10: without a virtual clock the database's is written."""
    job = ready_job(now=None, due_at=now_plus(-99))

    run_operation("run_now", job.pk, now=None)

    assert job_row(job).due_at >= job_row(job).enqueued_at


@committing
@pytest.mark.slow
@every_call
def test_operation_racing_a_claim_never_changes_a_running_job(verb):
    """Of the two one comes first, and the answer says which: never is a claimed job moved."""
    jobs = [ready_job(queue=f"queue-{number}") for number in range(ROUNDS)]

    def ask(number):
        return claim(f"queue-{number}", 1, worker=WORKER, lease=9, using="default", now=NOW)

    told, claims = race_in_rounds(ROUNDS, lambda number: run_operation(verb, jobs[number].pk)[0], ask)

    for number, (job, answer, taken) in enumerate(zip(jobs, told, claims, strict=True)):
        now = job_row(job)
        if answer == "running":
            assert [each.job_id for each in taken] == [job.pk]
            assert (now.due_at, now.queue, now.priority) == (NOW, f"queue-{number}", 0)
        else:
            assert answer == past_tense(verb)
            # A claim that came after it met the changed row; one that met the lock passed over it.
            assert not taken or verb == "run_now"
            if verb != "run_now":
                assert now.state == JobState.READY


@committing
@every_call
def test_operation_waits_for_an_uncommitted_claim_and_returns_running(verb):
    job = ready_job()

    told = run_behind_transaction(
        lambda other: claim("default", 1, worker=WORKER, lease=9, using=other, now=NOW),
        lambda: run_operation(verb, job.pk),
    )

    assert told == ["running"]
    assert (job_row(job).due_at, job_row(job).queue) == (NOW, "default")


@committing
def test_claim_skips_an_uncommitted_change_and_then_sees_the_new_queue():
    needs_row_locks()
    job = ready_job()
    with second_connection() as other, transaction.atomic(using=other):
        run_operation("change", job.pk, using=other)
        assert claim("default", 1, worker=WORKER, lease=9, using="default", now=NOW) == []

    assert claim("default", 1, worker=WORKER, lease=9, using="default", now=NOW) == []
    assert len(claim("mail", 1, worker=WORKER, lease=9, using="default", now=NOW)) == 1


@committing
def test_operations_roll_back_with_the_callers_transaction():
    job = ready_job()
    before = snapshot_tables()

    with pytest.raises(ZeroDivisionError), transaction.atomic():
        for verb in CALLS:
            run_operation(verb, job.pk, actor="7 anna")
        raise ZeroDivisionError

    assert snapshot_tables() == before
    assert not Action.objects.exists()


def test_result_enums_have_exactly_the_expected_values():
    assert {result.value for result in RescheduleResult} == {
        "rescheduled",
        "running",
        "already finished",
        "in sequence",
        "past expiry",
    }
    assert {result.value for result in ChangeResult} == {"changed", "running", "already finished", "keyed"}
