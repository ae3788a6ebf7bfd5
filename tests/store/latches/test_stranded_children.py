"""Children that wait although all their latches are open, as several writers leave them."""

import logging
from datetime import timedelta
from itertools import product

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_backwave import JobState
from django_backwave.core.latches import BY_HAND
from django_backwave.models import Job, Latch
from django_backwave.store.latches import stranded_children
from django_backwave.worker import clock
from django_backwave.worker.maintenance import tasks
from tests.store.latches.handlers import render
from tests.store.latches.support import FATAL, enqueue_job, enqueue_jobs, finish_job, job_states, sweep
from tests.store.limits.handlers import resize
from tests.support.factories import SUCCEEDED, second_connection
from tests.worker import support

pytestmark = pytest.mark.django_db(transaction=True)


def make_children_stranded(*children, ended_as=JobState.SUCCEEDED):
    Latch.objects.filter(child_id__in=[each.id for each in children]).update(ended_as=ended_as, fresh=None)


def scan_for_stranded_children():
    return [str(pk) for pk in stranded_children.StrandedChildScan().step(using="default")]


def test_only_a_child_whose_latches_are_all_open_is_freed():
    parents = enqueue_job(), enqueue_job()
    child, by_hand, half, unlatched, in_lane = (enqueue_job(parents) for _ in range(5))
    make_children_stranded(child, in_lane)
    make_children_stranded(by_hand, ended_as=BY_HAND)
    Latch.objects.filter(child_id=half.id, parent_id=parents[0].id).update(ended_as=JobState.SUCCEEDED)
    Latch.objects.filter(child_id=unlatched.id).delete()
    Job.objects.filter(pk=in_lane.id).update(lane="limit")

    assert sorted(scan_for_stranded_children()) == [child.id, by_hand.id]

    assert job_states(child, by_hand, half, unlatched, in_lane) == "ready ready waiting waiting waiting"
    assert scan_for_stranded_children() == []


def test_freed_child_is_due_now_or_at_its_run_after():
    later = timezone.now() + timedelta(hours=1)
    child, delayed = enqueue_job(enqueue_job()), enqueue_job(enqueue_job(), run_after=later)
    Job.objects.filter(pk=child.id).update(due_at=later - timedelta(days=1))
    make_children_stranded(child, delayed)

    scan_for_stranded_children()

    assert job_states(child, delayed) == "ready ready"
    assert abs(Job.objects.get(pk=child.id).due_at - timezone.now()) < timedelta(minutes=10)
    assert Job.objects.get(pk=delayed.id).due_at == later


@pytest.mark.parametrize(
    ("if_failed", "expected"), [("cancel", "cancelled cancelled"), ("run_anyway", "ready waiting")]
)
def test_stranded_child_of_a_failed_parent_follows_if_failed(if_failed, expected):
    parent = enqueue_job()
    child, sibling = enqueue_job(parent, if_failed=if_failed), enqueue_job(parent, if_failed=if_failed)
    grandchild = enqueue_job(child)
    make_children_stranded(child, ended_as=JobState.DEAD_LETTERED)
    finish_job(parent, FATAL)

    assert scan_for_stranded_children() == [child.id]
    sweep()

    assert job_states(child, grandchild) == expected
    assert Job.objects.get(pk=child.id).cause == Job.objects.get(pk=sibling.id).cause


@pytest.mark.parametrize("outcome", [SUCCEEDED, FATAL], ids=["freed", "cancelled"])
@pytest.mark.parametrize("task", [render, resize], ids=["key", "limit"])
def test_recovered_child_row_matches_a_normally_handled_sibling(task, outcome):
    parent = enqueue_job()
    child, sibling = (task.using(after=parent, if_failed="cancel").enqueue(each) for each in "ab")
    make_children_stranded(child, ended_as=JobState.DEAD_LETTERED if outcome is FATAL else JobState.SUCCEEDED)
    finish_job(parent, outcome)

    assert scan_for_stranded_children() == [child.id]

    columns = Job.objects.values_list("state", "lane", "cause", "latching", "generation")
    assert columns.get(pk=child.id) == columns.get(pk=sibling.id)


def test_child_keeps_waiting_if_its_latch_closes_during_the_scan(monkeypatch):
    make_children_stranded(child := enqueue_job(enqueue_job()))
    release = stranded_children._free_or_cancel
    monkeypatch.setattr(
        stranded_children,
        "_free_or_cancel",
        lambda *args: make_children_stranded(child, ended_as=None) or release(*args),
    )

    assert (scan_for_stranded_children(), job_states(child)) == ([], "waiting")


@pytest.mark.only_on("postgres", "mysql")
def test_locked_child_is_left_for_the_next_scan():
    make_children_stranded(child := enqueue_job(enqueue_job()))

    with second_connection() as other, transaction.atomic(using=other):
        Job.objects.using(other).select_for_update().get(pk=child.id)
        assert scan_for_stranded_children() == []

    assert scan_for_stranded_children() == [child.id]


@pytest.mark.parametrize("size", [1, 2, 5, 7])
def test_batched_scan_finds_every_stranded_child_among_waiting_jobs(monkeypatch, size):
    monkeypatch.setattr(stranded_children, "BATCH_SIZE", size)
    parent, now, lost = enqueue_job(), timezone.now(), []
    for queue, priority, hours in product("ab", (-1, 1), (1, 2)):
        later = now + timedelta(hours=hours)
        in_lane, _, child, _ = enqueue_jobs(4, parent, queue_name=queue, priority=priority, run_after=later)
        Job.objects.filter(pk=in_lane.id).update(lane=f"limit/{hours}")
        lost.append(child)
    make_children_stranded(*lost)

    walk, freed, steps = stranded_children.StrandedChildScan(), [], 0
    while not steps or walk.is_under_way:
        freed += walk.step(using="default")
        steps += 1
        assert steps <= 32 / size + 1

    assert steps > 1
    assert sorted(map(str, freed)) == sorted(each.id for each in lost)


def test_worker_scans_for_stranded_children_periodically_and_logs_them(monkeypatch):
    monkeypatch.setattr(stranded_children, "BATCH_SIZE", 2)
    monkeypatch.setattr(stranded_children, "rows_from_random_id", lambda rows: rows.filter(pk=0))
    at = 0
    monkeypatch.setattr(clock, "monotonic", lambda: at)
    first, _, last = enqueue_jobs(3, enqueue_job())
    make_children_stranded(last)
    worker, seen = support.make_maintenance(), []

    for at in (0, 4, 8, 12, 68):
        worker.run_batch(tasks.SWEEP)
        seen.append(job_states(first, last))
        if at == 8:
            make_children_stranded(first)

    assert seen == ["waiting waiting"] * 2 + ["waiting ready"] * 2 + ["ready ready"]
    level, line, *values = worker._runtime.reporter.log.call_args.args
    assert level == logging.WARNING
    assert (line % tuple(values)).startswith(f"action=stranded_freed count=1 job={first.id}:")
    assert worker._feed.call_count == 2


def test_scan_without_waiting_jobs_takes_two_queries():
    with CaptureQueriesContext(connection) as sent:
        scan_for_stranded_children()

    assert len(sent) == 2


@pytest.mark.slow
def test_drain_runs_a_stranded_child_beyond_the_first_batch():
    parent = enqueue_job(run_after=timezone.now() + timedelta(days=1))
    enqueue_jobs(stranded_children.BATCH_SIZE, parent, queue_name="a")
    make_children_stranded(child := enqueue_job(parent))

    drain = support.run_worker("--drain", BACKWAVE_TEST_MODULES="tests.store.latches.handlers")

    assert (drain.code, job_states(child)) == (0, "succeeded")
