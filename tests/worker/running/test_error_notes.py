"""An exception that refuses our note in its traceback stays the job's error."""

from contextlib import contextmanager

import pytest

from django_backwave import JobState, job
from django_backwave.client import registry
from django_backwave.models import Attempt, Job
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db


class ApiError(Exception):
    """Offers the fields of a response as attributes, and raises KeyError for any other name."""

    def __getattr__(self, name):
        return {"status": 402}[name]


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})


def charge():
    raise ApiError("declined")


def charge_in_a_step(context):
    context.step("charge", charge)


@contextmanager
def charging_hook(context):
    charge()
    yield


def assert_job_gave_up_on_api_error():
    run_jobs(raise_errors=False)
    assert Attempt.objects.get().error_class == f"{__name__}.ApiError"
    assert Job.objects.get().state == JobState.DEAD_LETTERED


def test_error_of_a_step_is_kept():
    job(charge_in_a_step, takes_context=True, steps=["charge"], give_up_on=ApiError).enqueue()

    assert_job_gave_up_on_api_error()


def test_error_of_a_hook_is_kept(settings):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.charging_hook"]}
    job(charge, give_up_on=ApiError).enqueue()

    assert_job_gave_up_on_api_error()
