"""A discard closes a job that was given up: what it keeps, what it tells, and that nothing runs it again."""

import pytest
from asgiref.sync import async_to_sync
from django.test import override_settings

from django_backwave import JobState, operations, why
from django_backwave.core.states import REQUEUEABLE
from django_backwave.exceptions import InvalidJob, JobCancelled
from django_backwave.models import Action, Attempt, Job
from django_backwave.monitoring.doctor import rows as doctor
from django_backwave.monitoring.doctor.results import CheckLimits
from django_backwave.monitoring.reads.waits.latches import jobs_behind_failed_parents
from django_backwave.operations import DiscardResult, RequeueResult
from django_backwave.store.maintenance import retention
from django_backwave.store.operate import bulk
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, start_job, sweep
from tests.store.races import race_in_rounds
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

TAG = ("order", "7")
DAY = 24 * 3600


def dead_letter(after=None, **options):
    job = enqueue_job(after, **options)
    finish_job(job, FATAL)
    return job


def test_discard_keeps_attempts_and_records_actor_and_note(clock):
    job = dead_letter()
    job.refresh()
    cause, attempts = job.cause, list(Attempt.objects.values())
    clock.advance(seconds=60)

    done = operations.discard([job.id], note="Paid by transfer", actor="7 anna")

    job.refresh()
    assert list(done.values()) == [DiscardResult.DISCARDED]
    assert (job.state, job.cause) == (JobState.CANCELLED, f"discarded: {cause}")
    assert list(Attempt.objects.values()) == attempts
    assert Action.objects.values_list("actor", "verb", "detail", "at").get() == (
        "7 anna", "discard", "Paid by transfer", job.finished_at,
    )  # fmt: skip
    clock.advance(seconds=120)
    [found] = why(job).reasons
    assert (found.code, found.act, found.values) == ("discarded", False, {"actor": "7 anna", "seconds": 120})
    with pytest.raises(JobCancelled, match="discarded"):
        job.wait(0)
    ended = doctor.sample_finished_rows(JobState.CANCELLED, CheckLimits(), using="default")
    assert [*doctor.check_rows(ended), *doctor.check_attempt_history(ended, using="default")] == []


def test_only_dead_letters_can_be_discarded_and_only_once():
    jobs = {state: ready_job(state=state) for state in set(JobState) - {JobState.RUNNING}}
    running = start_job(enqueue_job()).job_id
    ids = [running, *(job.pk for job in jobs.values())]

    first, second = operations.discard(ids), operations.discard(ids)

    given_up = {jobs[JobState.DEAD_LETTERED].pk, jobs[JobState.QUARANTINED].pk}
    assert {pk for pk in ids if first[pk] is DiscardResult.DISCARDED} == given_up
    assert set(second.values()) == {DiscardResult.NOT_DISCARDABLE}
    assert set(Job.objects.exclude(cause="").values_list("pk", flat=True)) == given_up
    assert sorted(Action.objects.values_list("job_id", flat=True)) == sorted(given_up), (
        "even without an actor"
    )


def test_result_adiscard_keeps_the_key_and_does_not_trigger_on_dead_letter():
    job = dead_letter(key="k")

    with override_settings(BACKWAVE={"ON_DEAD_LETTER": "tests.store.latches.handlers.step"}):
        assert async_to_sync(job.adiscard)(note="n") is DiscardResult.DISCARDED

    assert Action.objects.get().detail == "n"
    assert Job.objects.count() == 1
    assert enqueue_job(key="k", queue_name=job.task.queue_name).id == job.id, "the key stays taken"


@pytest.mark.parametrize("note", ["x" * 501, "a\0", "\ud800", 7])
def test_a_bad_note_changes_nothing(note):
    job = dead_letter()

    with pytest.raises(InvalidJob, match="The note must"):
        operations.discard([job.id], note=note)

    assert job_states(job) == "dead-lettered"


def test_discard_affects_children_like_a_cancel():
    parent = enqueue_job()
    child, anyway, freed = (
        enqueue_job(parent),
        enqueue_job(parent, if_failed="run_anyway"),
        enqueue_job(parent),
    )
    grandchild, requeued = enqueue_job(child), enqueue_job(parent, if_failed="cancel")
    finish_job(parent, FATAL)
    requeued.requeue()
    operations.run_now([freed.id])
    sweep()
    assert jobs_behind_failed_parents(using="default").count() == 2

    parent.discard(done=False)
    sweep()

    assert (
        job_states(child, grandchild, requeued, anyway, freed) == "cancelled cancelled cancelled ready ready"
    )
    assert "which was discarded" in why(child).reasons[0].text
    operations.requeue([child.id, grandchild.id])
    sweep()
    for held in (child, grandchild):
        found = why(held).reasons[0]
        assert (found.code, "Requeue" in found.remedy) == ("after-dead", False)


@pytest.mark.parametrize(
    "where",
    [
        {"tag": TAG},
        {"state": JobState.CANCELLED},
        {"name": "step"},
    ],
)
def test_discarded_job_is_requeued_by_id_but_not_by_requeue_matching(where):
    """It is the child of one job that is requeued, and the parent of another."""
    first = dead_letter(tags=[TAG])
    middle = dead_letter(first, if_failed="run_anyway", tags=[TAG])
    last = enqueue_job(middle, if_failed="run_anyway", tags=[TAG])
    last.cancel()
    middle.discard()

    operations.requeue_matching(**{"state": REQUEUEABLE} | where)

    assert job_states(middle, last) == "cancelled ready"
    assert middle.requeue() is RequeueResult.REQUEUED
    middle.cancel()
    operations.requeue_matching(**{"state": REQUEUEABLE} | where)
    assert job_states(middle) != "cancelled", "it is no longer discarded"


def test_a_requeued_parent_does_not_bring_back_a_discarded_child():
    parent = dead_letter(tags=[TAG])
    child = enqueue_job(parent, if_failed="cancel", tags=[TAG])
    sweep()
    Job.objects.filter(pk=child.id).update(state=JobState.QUARANTINED)
    child.discard()

    operations.requeue_matching(tag=TAG)

    assert job_states(parent, child) == "ready cancelled"


def test_discard_matching_works_in_resumable_batches(monkeypatch, clock):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    jobs = []
    for _ in range(3):
        jobs.append(dead_letter(tags=[TAG]))
        clock.advance(seconds=1)
    others = dead_letter(), enqueue_job(tags=[TAG])

    first = operations.discard_matching(tag=TAG, error="ValueError", note="n", slices=1)
    rest = operations.discard_matching(tag=TAG, note="n", before=first.before)

    assert [each.counts for each in (first, rest)] == [{DiscardResult.DISCARDED: n} for n in (2, 1)]
    assert job_states(*jobs, *others) == "cancelled cancelled cancelled dead-lettered ready"
    assert Action.objects.filter(detail="n").count() == 3
    with pytest.raises(ValueError, match=r"got READY\. To stop unfinished jobs, use cancel_matching"):
        operations.discard_matching(state=JobState.READY)


@pytest.mark.parametrize(
    ("keep_dead", "days", "left"),
    [(30 * DAY, 29, "cancelled gone"), (30 * DAY, 31, "gone gone"), (None, 999, "cancelled gone")],
)
def test_discarded_job_is_retained_for_keep_dead_from_its_discard(clock, keep_dead, days, left):
    job, plain = dead_letter(), enqueue_job()
    clock.advance(seconds=20 * DAY)
    job.discard()
    plain.cancel()
    clock.advance(seconds=days * DAY)
    keeps = {"keep_done": 7 * DAY, "keep_dead": keep_dead, "using": "default"}

    assert retention.count_prunable(**keeps) == retention.prune(**keeps)

    assert job_states(job, plain) == left


@pytest.mark.django_db(transaction=True)
def test_exactly_one_of_a_racing_discard_and_requeue_matching_succeeds():
    jobs = [dead_letter() for _ in range(8)]

    discards, requeues = race_in_rounds(
        len(jobs),
        lambda n: jobs[n].discard(),
        lambda n: operations.requeue_matching(queue=jobs[n].task.queue_name).counts,
    )

    for job, discarded, requeued in zip(jobs, discards, requeues, strict=True):
        won = discarded is DiscardResult.DISCARDED
        assert (job_states(job), bool(requeued)) == (("cancelled", False) if won else ("ready", True))


def test_job_discarded_during_requeue_matching_stays_discarded(monkeypatch):
    job = dead_letter()
    monkeypatch.setattr(bulk, "_ancestors_to_requeue", lambda *_: job.discard() and [])

    assert not operations.requeue_matching(name="step").counts
    assert job_states(job) == "cancelled"
