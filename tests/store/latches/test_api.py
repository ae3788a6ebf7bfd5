"""``using(after=...)`` with outputs, operators, pruning, keys and prepared enqueues."""

import pickle
from datetime import timedelta
from itertools import permutations, repeat
from random import Random
from uuid import UUID, uuid4

import pytest
from django.db import transaction

from django_backwave import JobState, PreparedEnqueue, enqueue_many, job, operations
from django_backwave.core.states import REQUEUEABLE
from django_backwave.exceptions import DuplicateKey, InvalidJob, ParentPruned
from django_backwave.models import Job, Latch
from django_backwave.testing import run_jobs
from tests.store.latches.handlers import atotal, joined, render, step, total
from tests.store.latches.support import FATAL, enqueue_job, enqueue_jobs, finish_job, job_states, prune, sweep

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def run_and_get_ids():
    return [run.result.id for run in run_jobs()]


@pytest.mark.parametrize("task", [total, atotal], ids=["sync", "async"])
def test_child_reads_its_parents_outputs_in_enqueue_order(task, monkeypatch):
    monkeypatch.setattr("django_backwave.client.relatives.BATCH_SIZE", 2)
    parents = enqueue_jobs(5)
    callback = task.using(after=parents[::-1], priority=99).enqueue()
    run_jobs(limit=2)

    assert callback.state is JobState.WAITING
    assert callback.parents().counts() == {JobState.SUCCEEDED: 2, JobState.READY: 3}
    assert (len(callback.parents()), callback.parents()[1].output) == (5, 1)
    assert [each.id for each in parents[0].children()[:9]] == [callback.id]
    assert run_jobs()[-1].result.output == [0, 1, 2, 3, 4]


def test_parents_as_given_keeps_the_order_passed_to_after():
    render.enqueue(3)
    pages = enqueue_many(render, [((page,), {}) for page in (1, 2, 3, 4)])
    text = joined.using(after=pages).prepare().dumps()
    callbacks = [total.using(after=pages).enqueue(), PreparedEnqueue.loads(text).enqueue()]
    run_jobs()

    assert [each.wait(0) for each in callbacks] == [[3, 1, 2, 4], [1, 2, 3, 4]]


def test_parents_as_given_keeps_the_order_of_1100_parents():
    ids = [each.id for each in enqueue_jobs(1100)]
    Random(13).shuffle(ids)

    for child in enqueue_jobs(2, [*ids, ids[0]]):
        assert [str(id) for id in child.parents(as_given=True)._ids] == ids


def test_after_accepts_results_handles_ids_and_iterables():
    parent = enqueue_job()

    for given in (parent.handle, UUID(parent.id), f" {parent.id.upper()}\n", iter([parent]), {parent.id: 1}):
        assert [each.id for each in enqueue_job(given).parents()] == [parent.id]
    assert pickle.loads(pickle.dumps(step.using(after=parent))).enqueue().state is JobState.WAITING  # noqa: S301
    finish_job(parent)
    assert enqueue_job(parent).state is enqueue_job([]).state is JobState.READY


def test_invalid_after_arguments_are_rejected_before_any_query(django_assert_num_queries):
    ids = [uuid4() for _ in range(500)]
    refused = {
        "Enqueue that job first": lambda: enqueue_job(step),
        "use run_after": lambda: enqueue_job(timedelta(hours=1)),
        "got None. Leave None out": lambda: enqueue_job([None]),
        "got 'charge'. An id is a UUID": lambda: enqueue_job("charge"),
        "one flat list": lambda: enqueue_job([ids[:2], ids[2]]),
        "got 'cover'. Of a dict, pass the values": lambda: enqueue_job({"cover": ids[0]}),
        "Of a dict": lambda: enqueue_job([{"cover": ids[0]}]),
        "Pass what enqueue": lambda: enqueue_job(object()),
        "10,000 jobs at most": lambda: enqueue_job(repeat(ids[0])),
        "1,000,000 pairs": lambda: enqueue_jobs(2000, ids),
        "'run_anyway', got 'run'": lambda: enqueue_job(ids, if_failed="run"),
        "keeps its parents": lambda: enqueue_job(ids, key="k", on_conflict="replace"),
        "needs a task of BackWaveBackend": lambda: step.using(after=ids, backend="default"),
    }
    for said, call in refused.items():
        with django_assert_num_queries(0), pytest.raises(InvalidJob, match=said):
            call()
    with pytest.raises(TypeError, match=r"Write using\(after"):
        job(after=ids)(run_and_get_ids)


@pytest.mark.parametrize("key", [None, "k"])
def test_an_unknown_parent_leaves_the_transaction_usable(key):
    with transaction.atomic():
        known = enqueue_job()
        with pytest.raises(InvalidJob, match="does not have"):
            enqueue_job([known, uuid4()], key=key)

    assert Job.objects.get().latching is None


@pytest.mark.parametrize("how", ["cancel", "expiry"])
def test_cancel_cascades_down_a_chain_but_a_run_anyway_child_runs(clock, how):
    chain = [enqueue_job(expires=60)]
    for _ in range(5):
        chain.append(enqueue_job(chain[-1]))
    clean_up = enqueue_job(chain[-1], if_failed="run_anyway")
    chain[0].cancel() if how == "cancel" else clock.advance(minutes=2)

    assert run_and_get_ids() == [clean_up.id]
    assert Job.objects.get(pk=chain[1].id).cause == f"after {chain[0].id}, which was cancelled"


def test_child_keeps_its_own_run_after_and_expiry(clock):
    parent = enqueue_job()
    later, late = (
        enqueue_job(parent, run_after=clock.now + timedelta(hours=1)),
        enqueue_job(parent, expires=60),
    )
    clock.advance(minutes=2)

    assert run_and_get_ids() == [parent.id]
    assert job_states(later, late) == "ready cancelled"


def test_a_chain_goes_on_after_its_dead_letter_is_requeued():
    parent = enqueue_job()
    child = enqueue_job(parent)
    finish_job(parent, FATAL)
    assert run_and_get_ids() == []

    parent.requeue()
    finish_job(parent)

    assert job_states(child) == "ready"


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_a_cancelled_chain_runs_in_order_however_it_is_requeued(order):
    chain = [enqueue_job()]
    chain += [second := enqueue_job(chain[0], if_failed="cancel"), enqueue_job(second)]
    chain[0].cancel()
    runs = run_and_get_ids()

    for place in order:
        chain[place].requeue()
        runs += run_and_get_ids()

    assert runs == [each.id for each in chain]


def test_a_workflow_is_cancelled_and_requeued_by_its_tag():
    parent, other = enqueue_job(tags=[("order", "7")]), enqueue_job(tags=[("order", "8")])
    child = enqueue_job(parent, tags=[("order", "7")], if_failed="run_anyway")

    operations.cancel_matching(tag=("order", "7"))
    assert run_and_get_ids() == [other.id]
    operations.requeue_matching(tag=("order", "7"), state=REQUEUEABLE)

    assert job_states(parent, child) == "ready waiting"
    assert run_and_get_ids() == [parent.id, child.id]


def test_run_now_permanently_skips_waiting_for_parents_but_reschedule_does_not(clock):
    parent = enqueue_job()
    child = enqueue_job(parent)
    last = enqueue_job(child)
    finish_job(parent, FATAL)
    operations.reschedule([child.id], clock.now)
    assert run_and_get_ids() == []

    operations.run_now([child.id])
    finish_job(child, FATAL)
    child.requeue()

    assert run_and_get_ids() == [child.id, last.id]


@pytest.mark.parametrize(
    "state", [each for each in JobState if each is not JobState.RUNNING], ids=lambda each: each.label
)
def test_parent_is_not_pruned_while_it_has_a_child_that_has_not_succeeded(clock, state):
    parent = enqueue_job()
    child = enqueue_job(parent)
    finish_job(parent)
    clock.advance(hours=1)
    Job.objects.filter(pk=child.id).update(state=state, finished_at=clock.now if state.is_terminal else None)

    assert prune() == (state is JobState.SUCCEEDED)


def test_dead_letter_past_retention_cancels_its_child_and_both_are_pruned(clock):
    parent = enqueue_job()
    child = enqueue_job(parent)
    finish_job(parent, FATAL)
    prune(), sweep()
    assert job_states(child) == "waiting"

    clock.advance(hours=1)
    prune(), sweep()
    assert job_states(parent, child) == "dead-lettered cancelled"
    clock.advance(hours=1)
    prune()

    assert (Job.objects.count(), Latch.objects.count()) == (0, 0)


@pytest.mark.parametrize(("outcome", "expected"), [((), "ready ready"), ((FATAL,), "cancelled ready")])
@pytest.mark.filterwarnings("ignore:An enqueue of .* made no job")
def test_pruned_keyed_job_can_be_a_parent_with_its_recorded_state(clock, outcome, expected):
    finish_job(enqueue_job(key="charge:7", queue_name="pay"), *outcome)
    clock.advance(hours=1)
    assert prune() == 1
    found = enqueue_job(key="charge:7", queue_name="pay")

    child, anyway = enqueue_job(found), enqueue_job(found, if_failed="run_anyway")
    sweep()

    assert job_states(child, anyway) == expected
    assert anyway.parents().counts() == {found.state: 1}
    with pytest.raises(ParentPruned):
        list(anyway.parents())


def test_keyed_child_is_deduplicated_but_different_parents_raise_duplicate_key():
    def workflow():
        return step.using(key="pack", after=step.using(key="pay").enqueue()).enqueue()

    first, again = workflow(), workflow()

    assert (first.created, first.state, again.id, Latch.objects.count()) == (
        True,
        JobState.WAITING,
        first.id,
        1,
    )
    with pytest.raises(DuplicateKey, match="does not wait for the jobs in after"):
        step.using(key="pack", after=enqueue_job()).enqueue()
    assert step.using(key="pack", on_conflict="replace").enqueue(2).state is JobState.WAITING
    first.cancel()
    [new] = operations.run_again([first.id]).values()
    assert Job.objects.get(pk=new.job_id).state == JobState.WAITING


def test_a_prepared_enqueue_keeps_its_parents():
    parent = enqueue_job(key="k")
    text = step.using(after=parent, if_failed="cancel").prepare().dumps()

    child, again = (PreparedEnqueue.loads(text).enqueue() for _ in range(2))

    assert (child.id, child.state, Latch.objects.count()) == (again.id, JobState.WAITING, 1)
    finish_job(parent, FATAL)
    assert job_states(child) == "cancelled"
