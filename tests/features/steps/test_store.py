"""The fence of a step, and the waking for an event: quick tests for the mutants of `make mutate`."""

import pytest
from django.db import OperationalError

from django_backwave import send_event
from django_backwave.core.outcome import Snoozed
from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Event, Job, Mark
from django_backwave.store.settle.atomic import LeaseGone, atomic_step_transaction
from tests.features.steps.support import DAY, create_entry, entry_keys, plain_workflow  # noqa: F401
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    settle_reports,
)

pytestmark = pytest.mark.django_db

DONE = StepRecord("charge", "step", NOW, done=True, result="1")
HOLDER = {"worker": WORKER, "using": "default", "now": NOW}


def stale_lease_cases(job):
    """Return the ways to be without a job's live lease, each as an attempt's key and the other arguments."""
    return [
        (job.key, HOLDER | {"worker": OTHER_WORKER}),
        (job._replace(attempt=2).key, HOLDER),
        (job.key, HOLDER | {"now": now_plus(LEASE)}),
    ]


def load_step_marks(job):
    return steps.load(job.key, using="default")


def test_write_step_mark_requires_a_valid_lease():
    job = claimed_job()

    assert [steps.write_step_mark(DONE, key, **given) for key, given in stale_lease_cases(job)] == [False] * 3
    assert load_step_marks(job) == []
    assert steps.write_step_mark(DONE, job.key, **HOLDER)


def test_a_done_mark_is_not_overwritten():
    job = claimed_job()
    steps.write_step_mark(DONE, job.key, **HOLDER)

    for other in (DONE._replace(result="2"), DONE._replace(error="no"), DONE._replace(done=False)):
        steps.write_step_mark(other, job.key, **HOLDER)
        assert load_step_marks(job) == [DONE]


@pytest.mark.django_db(transaction=True)
def test_an_atomic_step_whose_mark_is_refused_commits_nothing(clock):
    job, ran = claimed_job(now=clock.now), []

    def write(now, permit):
        return steps.write_step_mark(DONE, job.key, worker=OTHER_WORKER, using="default", now=now)

    with (
        pytest.raises(LeaseGone),
        atomic_step_transaction(job, write, worker=WORKER, using="default", waits=lambda: None),
    ):
        ran.append(create_entry())

    assert (ran, entry_keys(), load_step_marks(job)) == (["booked"], [], [])


def test_reset_attempts_requires_a_valid_lease():
    job = claimed_job()
    Job.objects.update(failures=2)

    for key, given in stale_lease_cases(job):
        steps.reset_attempts(key, 10, **given)
    assert job_row(job).failures == 2

    steps.reset_attempts(job.key, 10, **HOLDER)
    assert job_row(job).failures == 0


@pytest.mark.django_db(transaction=True)
def test_a_mark_and_the_reset_of_the_failures_commit_together(plain_workflow, monkeypatch):  # noqa: F811
    def charge():
        plain_workflow.calls["charge"] += 1
        if plain_workflow.calls["charge"] == 1:
            raise ValueError

    def lost(*_, **__):
        raise OperationalError("connection lost")

    plain_workflow.start(lambda context: context.step("charge", charge))
    monkeypatch.setattr(steps, "reset_attempts", lost)
    plain_workflow.run(until=DAY, limit=1)

    assert (plain_workflow.calls["charge"], plain_workflow.row.failures) == (2, 2)
    assert Mark.objects.get().done_at is None


def test_a_receive_locks_its_job_before_its_event(plain_workflow, monkeypatch):  # noqa: F811
    """Or a worker that freezes in between would hold up the sweeps of all others."""
    plain_workflow.start(lambda context: context.receive("approved", timeout=DAY))
    send_event(plain_workflow.result, "approved", "ana")
    seen = []
    monkeypatch.setattr(events, "remove", lambda *_, **__: seen.append(Mark.objects.get().result))

    plain_workflow.run()

    assert seen == ["ana"]


def test_event_is_kept_if_recording_its_receive_is_refused(plain_workflow, monkeypatch):  # noqa: F811
    plain_workflow.start(lambda context: context.receive("approved", timeout=DAY))
    send_event(plain_workflow.result, "approved", "ana")
    refused = []
    monkeypatch.setattr(steps, "write_step_mark", lambda step, *_, **__: refused.append(step.result))

    plain_workflow.run(limit=1)

    assert (refused, Event.objects.count()) == (['"ana"'], 1)


def job_that_just_missed_event():
    """Return a running job whose event has come just after it looked for one."""
    job = claimed_job()
    steps.write_step_mark(StepRecord("approved", "receive", NOW, until=now_plus(999)), job.key, **HOLDER)
    events.send(job.job_id, "approved", "1", using="default", now=NOW)
    return job


def test_wake_waiting_jobs_leaves_the_event_of_a_running_job_pending():
    job = job_that_just_missed_event()

    assert not events.wake_waiting_jobs([job.job_id], using="default", now=NOW)

    assert Event.objects.get().fresh


def test_job_that_starts_waiting_is_due_at_once_if_its_event_already_arrived():
    job = job_that_just_missed_event()

    settle_reports(make_report(job, Snoozed(999, receives=True)))

    assert (job_row(job).due_at, Event.objects.get().fresh) == (NOW, None)
