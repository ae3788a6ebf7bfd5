"""Several attempts: what Django's interface, which knows no retry, tells of them through our backend."""

from __future__ import annotations

import pytest
from django.tasks import TaskResultStatus
from django.tasks.signals import task_finished, task_started

from django_backwave import JobState
from django_backwave.models import Job
from tests.contract.django_tasks.conftest import WORKER, run_due_jobs


@pytest.fixture
def signalled_results():
    """Collect the results that signals carry."""
    told = []

    def receive(signal, task_result, **_):
        told.append(("started" if signal is task_started else "finished", task_result))

    for signal in (task_started, task_finished):
        signal.connect(receive)
    yield told
    for signal in (task_started, task_finished):
        signal.disconnect(receive)


@pytest.fixture
def run_due_retries(transactional_db):
    """Return a function that runs what is due after the waits of all retries."""

    def run_again():
        run_due_jobs()
        Job.objects.filter(state=JobState.READY).update(due_at="2020-01-01T00:00:00Z")

    return run_again


def test_signals_count_the_attempts(run_due_retries, backwave_backend, define_task, signalled_results):
    """Monitors read attempts, workers and errors there, and they read no row."""
    result = define_task("fail").using(max_attempts=2).enqueue()

    run_due_retries()
    run_due_retries()

    assert [(name, one.attempts, len(one.errors)) for name, one in signalled_results] == [
        ("started", 1, 0),
        ("started", 2, 1),
        ("finished", 2, 2),
    ]
    _, again, end = (one for _, one in signalled_results)
    assert again.worker_ids == end.worker_ids == [WORKER, WORKER]
    assert again.started_at == end.started_at < again.last_attempted_at <= end.finished_at
    result.refresh()
    assert (result.attempts, len(result.errors), result.status) == (2, 2, TaskResultStatus.FAILED)
    assert result.started_at == end.started_at


@pytest.mark.parametrize("name", ["try_again", "try_again_later"])
def test_retried_handler_sees_earlier_attempts_and_errors_in_its_result(
    run_due_retries, backwave_backend, define_task, name
):
    """It may look there whether it has to find out first what an earlier attempt has done."""
    result = define_task(name, takes_context=True).enqueue()

    run_due_retries()
    run_due_retries()

    result.refresh()
    assert result.return_value == [2, ["builtins.ValueError"]]


def test_a_job_between_two_attempts_is_ready_with_an_error(run_due_retries, backwave_backend, define_task):
    result = define_task("fail").enqueue()

    run_due_retries()
    result.refresh()

    assert (result.status, result.attempts, len(result.errors)) == (TaskResultStatus.READY, 1, 1)
    assert (result.finished_at, result.is_finished) == (None, False)
