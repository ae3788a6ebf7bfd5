"""Celery's tasks in a runner's batches. Each commits its own start."""

import signal
from collections import Counter
from contextlib import contextmanager

import pytest
from celery import group
from celery.exceptions import TaskRevokedError, WorkerLostError

from django_backwave import JobState
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job
from tests.contrib.celery.support import wait_for_result, worker
from tests.support.processes import read_journal, wait_until
from tests.worker.support import end_lease, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

BATCHED = ("-c", "1", "-I", "tests.features.runners.force_one_batch")


@contextmanager
def worker_with_batch(tasks, folder, *signatures, **environment):
    """Yield a worker whose runner has got these tasks at once, and their results."""
    with worker(*BATCHED, BACKWAVE_TEST_FOLDER_OF=str(folder), **environment) as process:
        wait_for_result(tasks.note.delay("warm"))
        gate = tasks.gated.delay()
        wait_until(lambda: "gated" in read_journal(tasks.JOURNAL))
        sent = [each.delay() for each in signatures]
        count = Job.objects.count()
        wait_until(lambda: len(read_journal(folder / "submitted")) == count)
        (tasks.FOLDER / gate.id).touch()
        wait_until(lambda: str(count - 2) in read_journal(folder / "batches"))
        yield process, sent


def job_for_celery_result(sent):
    return Job.objects.get(tags__value=sent.id)


def start_counts(tasks):
    return Counter(line for line in read_journal(tasks.JOURNAL) if line.startswith("task"))


def test_batches_respect_max_tasks_per_child(tasks, tmp_path):
    sent = [tasks.grows.delay(0) for _ in range(24)]
    with worker(*BATCHED, "--max-tasks-per-child", "8", BACKWAVE_TEST_FOLDER_OF=str(tmp_path)):
        assert list(Counter(map(wait_for_result, sent)).values()) == [8, 8, 8]

    assert max(map(int, read_journal(tmp_path / "batches"))) > 1


def test_group_members_in_a_batch_all_return_their_results(tasks, tmp_path):
    with worker_with_batch(tasks, tmp_path, group(tasks.add.s(each, each) for each in range(5))) as (
        _,
        [members],
    ):
        assert list(map(wait_for_result, members)) == [0, 2, 4, 6, 8]


def test_a_killed_worker_loses_one_task_of_a_slot_and_starts_none_twice(tasks, tmp_path):
    done = [tasks.note.s(f"task {each}").set(ignore_result=True) for each in "ab"]
    later = [tasks.note.s(f"task {each}") for each in "def"]
    with worker_with_batch(tasks, tmp_path, *done, tasks.sleeps.s("task c"), *later) as (process, sent):
        wait_until(lambda: start_counts(tasks)["task c"])
        process.send(signal.SIGKILL)
        process.wait()
    for each in Job.objects.filter(state=JobState.RUNNING):
        end_lease(each)

    with worker("-c", "1"):
        wait_until(lambda: not Job.objects.filter(state__in=UNFINISHED).exists())

    by_name = dict(zip("abcdef", sent, strict=True))
    assert [
        name for name, each in by_name.items() if job_for_celery_result(each).state != JobState.SUCCEEDED
    ] == ["c"]
    assert isinstance(by_name["c"].result, WorkerLostError)
    assert start_counts(tasks) == {f"task {name}": 1 for name in "abcdef"}


def test_task_that_kills_its_runner_does_not_fail_the_next_task(tasks, tmp_path):
    with worker_with_batch(tasks, tmp_path, tasks.dies.s("task a"), tasks.note.s("task b")) as (
        _,
        [first, second],
    ):
        assert wait_for_result(second) == "task b"
        assert isinstance(wait_for_result(first), WorkerLostError)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_the_task_behind_a_slow_one_is_handed_back_as_not_started(tasks, tmp_path, is_revoked):
    with worker_with_batch(tasks, tmp_path, tasks.sleeps.s("task a"), tasks.note.s("task b")) as (
        process,
        [_, second],
    ):
        wait_until(lambda: start_counts(tasks)["task a"])
        if is_revoked:
            second.revoke()
        process.send(signal.SIGTERM)
        wait_until(lambda: job_for_celery_result(second).state == JobState.READY or second.ready())
        process.send(signal.SIGKILL)

    with worker("-c", "1"):
        wait_for_state(
            job_for_celery_result(second), JobState.CANCELLED if is_revoked else JobState.SUCCEEDED
        )
        assert (
            isinstance(wait_for_result(second), TaskRevokedError)
            if is_revoked
            else wait_for_result(second) == "task b"
        )
    assert start_counts(tasks)["task b"] == (not is_revoked)


def test_a_revoke_stops_the_task_that_is_next_in_a_batch(tasks, tmp_path):
    with worker_with_batch(tasks, tmp_path, tasks.gated.s(), tasks.note.s("task b")) as (_, [first, second]):
        wait_until(lambda: read_journal(tasks.JOURNAL).count("gated") == 2)
        second.revoke()
        (tasks.FOLDER / first.id).touch()
        wait_for_state(job_for_celery_result(second), JobState.CANCELLED)

    assert start_counts(tasks) == {}


@contextmanager
def refuse_first_attempts_to_add(context):
    if context.attempt == 1 and context.task_result.task.module_path == "add":
        raise LookupError("no tenant yet")
    yield


def test_a_task_that_a_hook_keeps_from_starting_is_tried_again(tasks, tmp_path):
    hook = {"BACKWAVE_TEST_AROUND": f"{__name__}.refuse_first_attempts_to_add"}
    with worker_with_batch(tasks, tmp_path, tasks.note.s("task a"), tasks.add.s(1, 2), **hook) as (
        _,
        [_, second],
    ):
        assert wait_for_result(second) == 3
    assert job_for_celery_result(second).failures == 1
