"""A confirmed change by filter reaches exactly the jobs that were counted."""

from uuid import UUID

import pytest
from django.db.models import Q

from django_backwave import JobState
from django_backwave.models import Action, Job
from django_backwave.operations import CancelResult, counted, effects
from django_backwave.operations.effects import Effect
from django_backwave.store.operate import bulk
from tests.store.latches.support import (
    FATAL,
    enqueue_job,
    finish_job,
    job_states,
    settle_job,
    start_job,
    sweep,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def count(verb, **filters):
    return counted.Selection.from_filters(verb, using="default", **{"name": "step"} | filters).count()


def predict(found):
    return effects.predict_effects(found.selection.verb, found.job_ids, {}, using="default")


def dead_letter():
    finish_job(job := enqueue_job(), FATAL)
    return job


def test_cancel_spares_jobs_that_have_entered_or_left_the_selection():
    stays, leaves, enters = enqueue_job(), enqueue_job(), enqueue_job()
    start_job(stays)
    finishing = start_job(leaves)
    found = count("cancel", state=JobState.RUNNING)
    settle_job(finishing)
    start_job(enters)

    assert len(found.job_ids) == 2
    changed = found.change(actor="ana")
    assert changed.results == {UUID(stays.id): CancelResult.ASKED_TO_STOP}
    assert list(Action.objects.values_list("actor", "job_id")) == [("ana", UUID(stays.id))]


@pytest.mark.parametrize(("verb", "state"), [("requeue", "ready"), ("discard", "cancelled")])
def test_dead_letters_that_failed_after_the_count_are_spared(clock, verb, state):
    stays, fails_again = dead_letter(), dead_letter()
    found = count(verb)
    clock.advance(seconds=1)
    fails_again.requeue()
    finish_job(fails_again, FATAL)
    new = dead_letter()

    assert list(found.change(actor="ana").results) == [UUID(stays.id)]
    assert job_states(stays, fails_again, new) == f"{state} dead-lettered dead-lettered"


def test_run_now_spares_a_job_that_has_moved_to_another_queue():
    parent = enqueue_job()
    stays, moves = (enqueue_job(parent, queue_name="mail") for _ in range(2))
    found = count("run_now", queue="mail")
    Job.objects.filter(pk=moves.id).update(queue="other")

    assert list(found.change(actor="ana").results) == [UUID(stays.id)]
    assert job_states(stays, moves) == "ready waiting"


@pytest.mark.parametrize("verb", ["cancel", "requeue"])
def test_limited_counts_reach_every_job_once(monkeypatch, verb):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    jobs = [enqueue_job() if verb == "cancel" else dead_letter() for _ in range(7)]
    selection = counted.Selection(verb=verb, where=Q(), using="default")

    changed, found = [], selection.count(limit=2)
    while True:
        assert len(found.job_ids) <= 4
        changed += found.change(actor="ana").results
        if found.rest is None:
            break
        found = selection.count(start=found.rest, limit=2)

    assert sorted(changed) == sorted(UUID(job.id) for job in jobs)


def test_descendants_are_counted_as_they_are_cancelled_and_restored():
    root, other = enqueue_job(), enqueue_job()
    child = enqueue_job(root)
    enqueue_job([child, enqueue_job(root)])
    enqueue_job(root, if_failed="run_anyway")
    blocked = enqueue_job([root, other])

    cancel = count("cancel", queue=root.task.queue_name)
    assert predict(cancel).counts() == {Effect.CANCELLED: 4, Effect.UNBLOCKED: 1}
    cancel.change(actor="ana")
    other.cancel()
    sweep()
    assert Job.objects.filter(state=JobState.CANCELLED).count() == 6

    requeue = count("requeue", queue=root.task.queue_name, state=JobState.CANCELLED)
    assert predict(requeue).counts() == {Effect.RESTORED: 3, Effect.STAYS_CANCELLED: 1, Effect.WAITS_AGAIN: 1}
    assert len(requeue.change(actor="ana").results) == 4
    assert job_states(blocked) == "cancelled"


def test_counted_job_is_not_counted_again_as_a_descendant():
    enqueue_job(enqueue_job())

    assert predict(count("cancel")) == effects.Effects()


def test_count_of_descendants_stops_in_a_long_chain(monkeypatch):
    monkeypatch.setattr(effects, "MAX_LEVELS", 2)
    enqueue_job(enqueue_job(enqueue_job(dead_letter())))

    found = predict(count("discard"))

    assert found.counts() == {Effect.CANCELLED: 2}
    assert Effect.CANCELLED in found.undercounted
