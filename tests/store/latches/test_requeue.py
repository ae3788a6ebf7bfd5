"""A requeued parent holds its children again."""

import pytest

from django_backwave import JobState, operations
from django_backwave.models import Job, Latch
from django_backwave.operations import counted
from django_backwave.store.latches.sweep import LatchSweeper
from django_backwave.store.operate import bulk
from tests.store.latches.support import (
    FATAL,
    enqueue_job,
    enqueue_jobs,
    finish_job,
    job_states,
    settle_job,
    start_job,
    sweep,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

TAG = ("book", "7")


def test_child_waits_for_a_requeued_parent_after_its_other_parent_finishes():
    first, second = enqueue_job(), enqueue_job()
    done = enqueue_job([first, second], if_failed="run_anyway")
    finish_job(first, FATAL)

    first.requeue()
    finish_job(second)
    sweep()
    assert job_states(done) == "waiting"
    finish_job(first, FATAL)

    assert job_states(done) == "ready"


@pytest.mark.parametrize(
    "row",
    [{}, {"lane": "crm"}, {"lane": "crm", "state": JobState.WAITING}],
    ids=["ready", "ready with a lane", "in a lane"],
)
def test_unblocked_child_waits_again_when_its_parent_is_requeued(row):
    parent = enqueue_job()
    child = enqueue_job(parent, if_failed="run_anyway", key="k")
    finish_job(parent, FATAL)
    Job.objects.filter(pk=child.id).update(**{"state": JobState.READY} | row)

    parent.requeue()
    sweep()
    assert Job.objects.values_list("state", "lane").get(pk=child.id) == (JobState.WAITING, None)
    finish_job(parent)

    assert job_states(child) == "ready"


@pytest.mark.parametrize("if_failed", ["wait", "cancel", "run_anyway"])
def test_parent_requeued_before_the_sweep_keeps_its_child_waiting(if_failed):
    child = enqueue_job(parent := enqueue_job(), if_failed=if_failed)
    parent.cancel(), parent.requeue(), sweep()
    assert job_states(child) == "waiting"

    finish_job(parent)

    assert job_states(child) == "ready"


def test_requeueing_a_parent_does_not_affect_a_running_child():
    child = enqueue_job(parent := enqueue_job(), if_failed="run_anyway")
    finish_job(parent, FATAL)
    job = start_job(child)

    parent.requeue()
    settle_job(job)

    assert job_states(parent, child) == "ready succeeded"


def test_run_anyway_child_waits_for_all_1500_requeued_parents():
    child = enqueue_job(enqueue_jobs(1500, tags=[TAG]), if_failed="run_anyway", tags=[TAG])
    operations.cancel_matching(tag=TAG)
    sweep()

    operations.requeue_matching(tag=TAG, state=JobState.CANCELLED)

    assert (job_states(child), Latch.objects.filter(ended_as=None).count()) == ("waiting", 1500)


def test_no_child_is_unblocked_early_between_requeue_batches(clock, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    outsider = enqueue_job()
    chain = [enqueue_job(outsider, if_failed="run_anyway", tags=[TAG])]
    for _ in range(6):
        chain.append(enqueue_job(chain[-1], if_failed="run_anyway", tags=[TAG]))
    for each in (outsider, *chain):
        each.cancel()
        clock.advance(seconds=1)
    requeue, free = counted._STORE_FUNCTIONS["requeue"], set()

    def watched(*args, **options):
        results = requeue(*args, **options)
        sweep()
        free.update(str(job.pk) for job in Job.objects.filter(state=JobState.READY))
        return results

    monkeypatch.setitem(counted._STORE_FUNCTIONS, "requeue", watched)
    operations.requeue_matching(tag=TAG, state=JobState.CANCELLED)

    assert free == {chain[0].id}
    assert job_states(outsider, *chain) == "cancelled ready" + 6 * " waiting"


@pytest.mark.parametrize("shape", ["chain", "fan"])
def test_requeue_matching_during_a_cascading_cancel_restores_every_job(monkeypatch, clock, shape):
    last = first = enqueue_job(queue_name="book")
    if shape == "fan":
        enqueue_job(enqueue_jobs(600, first, queue_name="book"), queue_name="book")
    for _ in range(30 * (shape == "chain")):
        last = enqueue_job(last, queue_name="book")
    first.cancel()
    sweeper, requeue, races = LatchSweeper(), counted._STORE_FUNCTIONS["requeue"], [None] * 3
    sweeper.sweep(using="default")

    def after_a_sweep(*args, **options):
        if races:
            races.pop()
            clock.advance(seconds=1)
            sweeper.sweep(using="default")
        return requeue(*args, **options)

    monkeypatch.setitem(counted._STORE_FUNCTIONS, "requeue", after_a_sweep)
    operations.requeue_matching(queue="book", state=JobState.CANCELLED)
    sweep()

    assert not Job.objects.filter(state=JobState.CANCELLED).exists()
    assert [str(job.pk) for job in Job.objects.filter(state=JobState.READY)] == [first.id]
