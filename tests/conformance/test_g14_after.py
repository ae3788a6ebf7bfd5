"""G14: a job that comes after others starts once all have ended as it asked, and never before."""

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import JobState, operations
from django_backwave.core.latches import Parent
from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.models import Job, Latch
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.enqueue.enqueue import insert_child_jobs
from django_backwave.store.latches import add, unblock
from django_backwave.store.running.heartbeat import renew
from django_backwave.store.settle.settle import settle_and_claim
from django_backwave.testing import run_jobs
from tests.store.latches.handlers import atomic_step
from tests.store.latches.support import (
    FATAL,
    claim,
    enqueue_job,
    enqueue_jobs,
    finish_job,
    job_states,
    settle_job,
    start_job,
    sweep,
)
from tests.store.races import rows_locked
from tests.support.factories import (
    FAILED,
    NOW,
    OTHER_WORKER,
    WORKER,
    make_report,
    new_job,
    second_connection,
    settle_reports,
)

pytestmark = [
    pytest.mark.guarantee("G14"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("clock"),
]


@pytest.mark.parametrize("moment", ["before the start", "while it runs", "after the end"])
@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("success", "ready ready ready"),
        ("death", "waiting cancelled ready"),
        ("cancel", "cancelled cancelled ready"),
    ],
)
def test_child_state_follows_the_parents_outcome_and_if_failed(moment, ending, expected):
    def at(here):
        return [
            enqueue_job(parent, if_failed=each) for each in ("wait", "cancel", "run_anyway") if here == moment
        ]

    parent = enqueue_job()
    children = at("before the start")
    job = start_job(parent)
    children += at("while it runs")
    if ending == "cancel":
        parent.cancel()
    settle_job(job, *[] if ending == "success" else [FATAL])
    children += at("after the end")
    if moment != "before the start":  # otherwise they were told with the outcome
        sweep()

    assert job_states(*children) == expected
    assert sweep() == 1


def test_child_is_unblocked_only_when_its_last_parent_has_finished(clock):
    first, second = enqueue_job(), enqueue_job()
    child = enqueue_job([first, second, first], if_failed="run_anyway")
    job = start_job(first)

    assert [settle_job(job), settle_job(job)] == [SettleVerdict.APPLIED, SettleVerdict.STALE]
    job = start_job(second)
    assert settle_reports(make_report(job), worker=OTHER_WORKER) == [SettleVerdict.STALE]
    settle_job(job, FAILED)
    sweep()
    assert job_states(child) == "waiting"
    clock.advance(hours=1)
    finish_job(second)

    assert start_job(child).due_at == clock.now


def test_an_atomic_parent_frees_its_child_with_its_commit():
    child = enqueue_job(atomic_step.enqueue())

    run_jobs(limit=1)

    assert job_states(child) == "ready"


def test_settle_and_claim_unblocks_a_child_added_after_the_parents_claim():
    parent = enqueue_job()
    job, child = start_job(parent), enqueue_job(parent)
    sweep()
    order, given = (
        ClaimRequest("none", 1, 1, 60),
        {"worker": WORKER, "unroutable_grace": 0, "using": "default", "now": NOW},
    )

    settle_and_claim([make_report(job)], order, **given)
    assert job_states(parent, child) in ("running waiting", "succeeded ready")
    settle_and_claim([make_report(job, passed_over=True)], order, **given)

    assert job_states(parent, child) == "succeeded ready"


def test_a_rollback_leaves_no_child_latch_or_flag():
    parent = enqueue_job()
    with transaction.atomic():
        enqueue_job(parent)
        transaction.set_rollback(True)

    assert (Job.objects.get().latching, Latch.objects.count()) == (None, 0)


def test_sweep_unblocks_the_child_of_a_parent_that_ended_without_freeing_it():
    parent = enqueue_job()
    child = enqueue_job(parent)
    Job.objects.filter(pk=parent.id).update(state=JobState.SUCCEEDED, finished_at=NOW)

    sweep()

    assert job_states(child) == "ready"


def test_cancelled_and_deleted_children_do_not_keep_their_siblings_waiting():
    parent = enqueue_job()
    children = enqueue_jobs(900, parent)
    operations.cancel([each.id for each in children[:300]])
    Job.objects.filter(pk__in=[each.id for each in children[300:600]])._raw_delete("default")

    finish_job(parent)
    sweep()

    assert parent.children().counts() == {JobState.CANCELLED: 300, JobState.READY: 300}
    assert not Job.objects.exclude(latching=None).exists()


def test_a_requeued_child_leaves_its_lane():
    child = enqueue_job(enqueue_job())
    child.cancel()
    Job.objects.filter(pk=child.id).update(lane="crm")

    child.requeue()

    assert Job.objects.values_list("state", "lane").get(pk=child.id) == (JobState.WAITING, None)


@pytest.mark.needs("row_locks")
@pytest.mark.parametrize("just_claimed", [False, True])
def test_uncommitted_child_enqueue_does_not_lock_a_running_parent(monkeypatch, just_claimed):
    job = start_job(enqueue_job())
    child = new_job(after=(Parent(job.job_id),))
    if just_claimed:
        monkeypatch.setattr(add, "_read_parents", lambda *_: ({job.job_id: JobState.READY}, {}))

    with second_connection() as view, transaction.atomic(using=view):
        insert_child_jobs([child], using=view)
        assert renew({job.key: None}, worker=WORKER, lease=60, using="default", now=NOW) == {
            job.key: Renewal.RENEWED
        }
        assert settle_job(job) is SettleVerdict.APPLIED
        sweep()
    sweep()

    assert Job.objects.get(pk=child.id).state == JobState.READY


@pytest.mark.needs("row_locks")
def test_locked_child_delays_neither_its_parents_settle_nor_other_children():
    child, other = enqueue_job(enqueue_jobs(unblock.BATCH_SIZE + 50)), enqueue_job()
    others_child = enqueue_job(other, if_failed="run_anyway")

    with rows_locked(Job.objects.get(pk=child.id)):
        assert set(settle_reports(*map(make_report, claim("default", 999)))) == {SettleVerdict.APPLIED}
        other.cancel()
        sweep()
        assert job_states(child, others_child) == "waiting ready"
        with CaptureQueriesContext(connection) as statements:
            sweep()
        assert not [each for each in statements if each["sql"].startswith("UPDATE")]
    sweep()

    assert job_states(child) == "ready"


@pytest.mark.needs("row_locks")
def test_full_batch_of_locked_children_does_not_keep_a_sibling_waiting():
    parent = enqueue_job()
    children = enqueue_jobs(unblock.BATCH_SIZE + 2, parent)

    with rows_locked(*Job.objects.filter(pk__in=[each.id for each in children[:-1]])):
        finish_job(parent)

    assert job_states(children[-1]) == "ready"


@pytest.mark.needs("row_locks")
@pytest.mark.parametrize("was_told", [False, True])
def test_a_child_that_is_requeued_while_its_parent_ends_is_not_lost(was_told):
    parent = enqueue_job()
    child = enqueue_job(parent)
    (parent if was_told else child).cancel()
    sweep()
    parent.requeue()
    job = start_job(parent)

    with second_connection() as operator, transaction.atomic(using=operator):
        operations.requeue([child.id], using=operator)
        assert settle_job(job) is SettleVerdict.APPLIED
        sweep()
    sweep()

    assert job_states(child) == "ready"
