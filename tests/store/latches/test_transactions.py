"""Two open transactions that meet at a parent or a child."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_backwave import JobState, operations
from django_backwave.core.latches import BLOCKING, IfFailed, Parent
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job, Latch
from django_backwave.store.database import failpoint
from django_backwave.store.enqueue.enqueue import insert_child_jobs
from django_backwave.store.enqueue.unique.existing_jobs import lock_keys_of_pending_jobs
from django_backwave.store.maintenance import retention
from tests.store.latches.support import (
    FATAL,
    claim,
    enqueue_job,
    finish_job,
    job_states,
    prune,
    settle_job,
    start_job,
    sweep,
    virtual_now,
)
from tests.store.races import WAIT_TIMEOUT, has_lock_waiters, run_behind_transaction, run_concurrently
from tests.support import factories
from tests.support.factories import NOW, WORKER, new_job, second_connection
from tests.support.processes import wait_until

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.usefixtures("clock"),
]


def enqueue_keyed_job():
    return enqueue_job(key="k", queue_name="pay")


def insert_child_job(parent, using, if_failed=IfFailed.WAIT):
    child = new_job(after=(Parent(Job.objects.get(pk=parent.id).pk),), if_failed=if_failed)
    insert_child_jobs([child], using=using)
    return child


def job_state_label(job):
    return Job.objects.get(pk=job.id).job_state.label


def call_and_close_connections(call):
    try:
        return call()
    finally:
        connections.close_all()


LATER = {
    "enqueue": lambda parent: enqueue_keyed_job(),
    "cancel": lambda parent: parent.cancel(),
    "reschedule": lambda parent: operations.reschedule([parent.id], NOW),
}


@pytest.mark.parametrize("later", LATER)
def test_enqueueing_a_child_of_a_keyed_parent_does_not_deadlock(later):
    parent = enqueue_keyed_job()

    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        child = enqueue_job(parent)
        other = pool.submit(call_and_close_connections, enqueue_keyed_job)
        wait_until(lambda: other_session_waits_for_lock() or other.done())
        LATER[later](parent)
    other.result(WAIT_TIMEOUT)

    assert job_states(child) == "waiting"


def test_child_enqueue_locks_no_parent_key_unused_by_its_transaction():
    parents = [enqueue_job(key=key, queue_name="pay") for key in "ab"]

    with transaction.atomic():
        enqueue_job(key="a", queue_name="pay")
        child = enqueue_job(parents)
        assert not run_concurrently(lambda: enqueue_job(key="b", queue_name="pay"))[0].created
    assert [Job.objects.get(pk=each.id).latching for each in parents] == [BLOCKING, None]
    with transaction.atomic():
        enqueue_job(parents[0])
        assert not run_concurrently(lambda: enqueue_job(key="a", queue_name="pay"))[0].created
    for job in claim("pay", 2):
        settle_job(job)
    sweep()

    assert job_states(child) == "ready"


SEVERAL = {
    "cancel": operations.cancel,
    "cancel_matching": lambda ids: operations.cancel_matching(queue="pay"),
    "reschedule": lambda ids: operations.reschedule(ids, NOW),
    "requeue": operations.requeue,
    "run_again": operations.run_again,
}


@pytest.mark.parametrize("operation", SEVERAL)
@pytest.mark.parametrize("keys", ["ab", "ba"])
def test_an_operation_on_several_jobs_deadlocks_no_enqueues(operation, keys):
    ids = [enqueue_job(key=key, queue_name="pay").id for key in "ab"]
    if operation in ("requeue", "run_again"):
        operations.cancel(ids)

    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        enqueue_job(key=keys[0], queue_name="pay")
        other = pool.submit(call_and_close_connections, lambda: SEVERAL[operation](ids))
        wait_until(other_session_waits_for_lock)
        enqueue_job(key=keys[1], queue_name="pay")

    assert other.result(WAIT_TIMEOUT)


def test_multi_job_cancel_does_not_deadlock_with_a_child_enqueue():
    ids = [enqueue_keyed_job().id, enqueue_job().id]

    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        enqueue_job(ids[1])
        other = pool.submit(call_and_close_connections, lambda: operations.cancel(ids))
        wait_until(other_session_waits_for_lock)
        enqueue_keyed_job()

    assert [result.value for result in other.result(WAIT_TIMEOUT).values()] == ["cancelled"] * 2


def other_session_waits_for_lock():
    """Look from another connection, because PostgreSQL shows a transaction the same activity throughout."""
    return run_concurrently(has_lock_waiters)[0]


def test_a_parent_whose_key_is_held_is_neither_waited_for_nor_locked():
    parent = enqueue_keyed_job()

    with second_connection() as other, transaction.atomic(using=other):
        lock_keys_of_pending_jobs([parent.id], using=other)
        child = enqueue_job(parent)
    assert Job.objects.get(pk=parent.id).latching is None
    finish_job(parent)
    sweep()

    assert job_states(child) == "ready"


@pytest.mark.parametrize("has_ended", [False, True])
def test_parent_is_not_pruned_during_an_uncommitted_child_enqueue(clock, has_ended):
    parent, others = enqueue_job(), [enqueue_job() for _ in range(3)]
    job = start_job(parent)
    for each in others:
        finish_job(each)
    if has_ended:
        settle_job(job)

    with second_connection() as view, transaction.atomic(using=view):
        child = insert_child_job(parent, view)
        settle_job(job)
        clock.advance(hours=1)
        assert prune() == len(others)
    prune(), sweep()

    assert (job_state_label(parent), job_state_label(child)) == ("succeeded", "ready")


def test_prune_racing_a_child_enqueues_commit_keeps_the_parent(clock, monkeypatch):
    monkeypatch.setattr(retention, "LOCK_WAIT_SECONDS", 60)
    finish_job(parent := enqueue_job())
    clock.advance(hours=1)

    with ThreadPoolExecutor(1) as thread, second_connection() as view:
        with transaction.atomic(using=view):
            child = insert_child_job(parent, view)
            pruned = thread.submit(run_concurrently, prune)
            wait_until(lambda: pruned.done() or has_lock_waiters())
        pruned.result()

    assert (job_state_label(parent), job_state_label(child)) == ("succeeded", "ready")


@pytest.mark.parametrize("if_failed", ["wait", "run_anyway"])
@pytest.mark.parametrize("outcome", [factories.SUCCEEDED, FATAL], ids=["succeeded", "dead"])
def test_child_enqueue_raises_invalid_job_if_the_parent_is_pruned_concurrently(
    clock, monkeypatch, outcome, if_failed
):
    finish_job(parent := enqueue_job(), outcome)
    clock.advance(days=31)

    def enqueue():
        enqueued.append(
            thread.submit(call_and_close_connections, lambda: enqueue_job(parent, if_failed=if_failed))
        )
        wait_until(lambda: enqueued[0].done() or other_session_waits_for_lock())

    enqueued = []
    monkeypatch.setitem(failpoint._armed, "prune: jobs deleted", enqueue)
    with ThreadPoolExecutor(1) as thread:
        assert prune() == 1

    with pytest.raises(InvalidJob, match="was pruned"):
        enqueued[0].result()
    assert not Job.objects.exists()


def test_a_child_keeps_no_lock_on_a_parent_that_has_succeeded():
    finish_job(parent := enqueue_job())

    with transaction.atomic():
        enqueue_job(parent)
        assert run_concurrently(lambda: operations.cancel([parent.id]))


def test_child_is_ready_if_its_parent_succeeds_during_the_enqueue(monkeypatch):
    job = start_job(parent := enqueue_job())
    monkeypatch.setitem(
        failpoint._armed, "enqueue: latches written", lambda: run_concurrently(lambda: settle_job(job))
    )

    assert enqueue_job(parent).state is JobState.READY


def test_child_claimed_before_its_parents_requeue_keeps_running():
    child = enqueue_job(parent := enqueue_job(), if_failed="run_anyway")
    finish_job(parent, FATAL)

    run_behind_transaction(
        lambda using: factories.claim(
            child.task.queue_name, 1, worker=WORKER, lease=60, using=using, now=virtual_now()
        ),
        parent.requeue,
    )

    assert job_states(parent, child) == "ready running"


def test_child_is_not_claimable_during_its_parents_uncommitted_requeue():
    child = enqueue_job(parent := enqueue_job(), if_failed="run_anyway")
    finish_job(parent, FATAL)

    with second_connection() as operator, transaction.atomic(using=operator):
        operations.requeue([parent.id], using=operator)
        assert claim(child.task.queue_name) == []

    assert job_states(child) == "waiting"


@pytest.mark.parametrize("how", ["enqueued", "requeued"])
@pytest.mark.parametrize("first", ["parent", "child"])
def test_a_child_that_comes_during_its_parents_requeue_waits(how, first):
    old = enqueue_job(parent := enqueue_job(), if_failed="run_anyway")
    old.cancel()
    finish_job(parent, FATAL)

    def add_child(using):
        if how == "enqueued":
            insert_child_job(parent, using, IfFailed.RUN_ANYWAY)
        else:
            operations.requeue([old.id], using=using)

    if first == "child":
        run_behind_transaction(add_child, parent.requeue)
    else:
        with second_connection() as operator, transaction.atomic(using=operator):
            operations.requeue([parent.id], using=operator)
            add_child("default")
    sweep()
    assert Job.objects.filter(state=JobState.WAITING).count() == 1
    finish_job(parent)

    assert Job.objects.filter(state=JobState.READY).count() == 1


def test_an_error_of_the_database_in_a_childs_enqueue_leaves_the_transaction_usable():
    def refuses():
        with connection.cursor() as cursor:
            cursor.execute("SELECT * FROM no_such_table")

    with transaction.atomic():
        parent = enqueue_job()
        failpoint.arm("enqueue: row written", refuses)
        try:
            with pytest.raises(DatabaseError):
                enqueue_job(parent)
        finally:
            failpoint.disarm()

    assert list(Job.objects.values_list("latching", flat=True)) == [None]
    assert not Latch.objects.exists()
