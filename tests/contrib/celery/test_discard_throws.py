"""`CELERY_DISCARD_THROWS` discards the job of an expected failure, and leaves Celery's result alone."""

from unittest import mock

import pytest

from django_backwave import JobState, operations
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.support.processes import run_command

pytestmark = pytest.mark.django_db

ENABLED = {"CELERY_DISCARD_THROWS": True}


@pytest.mark.parametrize(
    ("setting", "task", "state"),
    [
        (ENABLED, "expected", JobState.CANCELLED),
        (ENABLED, "fail", JobState.DEAD_LETTERED),
        ({}, "expected", JobState.DEAD_LETTERED),
    ],
)
def test_only_an_expected_failure_is_discarded_and_none_is_revoked(tasks, settings, setting, task, state):
    settings.BACKWAVE = settings.BACKWAVE | setting
    sent = tasks.app.tasks[task].delay()

    with mock.patch("celery.worker.request.send_revoked") as send_revoked:
        run_jobs(raise_errors=False)

    assert (Job.objects.get().job_state, sent.state, type(sent.result)) == (state, "FAILURE", KeyError)
    send_revoked.assert_not_called()


def test_a_discarded_task_runs_again_after_a_requeue(tasks, settings):
    settings.BACKWAVE = settings.BACKWAVE | ENABLED
    tasks.expected.delay()
    run_jobs()

    operations.requeue([Job.objects.get().pk])
    run_jobs()

    assert Job.objects.values_list("attempt", "cause").get() == (2, "discarded: KeyError: 'no such order'")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_a_task_that_is_discarded_in_a_runner_keeps_its_failure(tasks):
    assert not Job.objects.exists()
    sent = tasks.expected.delay()

    run_command(
        "backwave_worker", "--drain", DJANGO_SETTINGS_MODULE="tests.contrib.celery.discard_throws_settings"
    )

    assert (Job.objects.get().job_state, sent.state) == (JobState.CANCELLED, "FAILURE")
