"""Options of jobs: those of Django's decorator, of ours, and the OPTIONS of an alias in TASKS."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.tasks import task
from django.tasks.exceptions import InvalidTaskBackend

from django_backwave import Backoff, job
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from tests.contract.django_tasks.conftest import BACKEND_PATHS, BACKWAVE_BACKEND, FUNCTIONS

GIVEN = {
    "name": "add-up",
    "max_attempts": 3,
    "backoff": Backoff(base=5),
    "timeout": timedelta(minutes=2),
    "lease": 30,
    "atomic": True,
}
DEFAULTS = {"max_attempts": 4, "backoff": Backoff(cap=60), "lease": timedelta(minutes=5), "timeout": 90}


def backend_settings(**options):
    return {"BACKEND": BACKWAVE_BACKEND, "QUEUES": [], "OPTIONS": options}


@pytest.fixture(params=[job, task], ids=lambda decorator: decorator.__name__)
def decorate_handler(request):
    """Return one decorator after the other, applied to a handler with options."""

    def decorate(handler="add", **options):
        return request.param(**options)(FUNCTIONS[handler])

    return decorate


def test_both_decorators_take_our_options(backwave_backend, decorate_handler):
    decorate_handler(**GIVEN).enqueue(1)

    row = Job.objects.get()
    assert (row.name, row.max_attempts, row.backoff_base) == ("add-up", 3, 5.0)
    assert (row.timeout_seconds, row.lease_seconds) == (120.0, 30.0)


@pytest.mark.parametrize("option", ["max_atempts", "retries", "keys"])
def test_unknown_decorator_option_raises_type_error(backwave_backend, decorate_handler, option):
    with pytest.raises(TypeError, match=option):
        decorate_handler(**{option: 3})


@pytest.mark.parametrize(
    ("option", "value"),
    [("max_attempts", 0), ("backoff", 2), ("timeout", "1m"), ("lease", 0), ("atomic", 1), ("name", "")],
)
def test_invalid_option_value_raises_invalid_job(backwave_backend, decorate_handler, option, value):
    with pytest.raises(InvalidJob, match="name" if option == "name" else f"^{option} of tests"):
        decorate_handler(**{option: value})


def test_an_alias_has_defaults_for_its_jobs(settings, db, decorate_handler):
    settings.TASKS = {"default": backend_settings(**DEFAULTS)}

    decorate_handler().enqueue(1)
    decorate_handler("give", max_attempts=1, timeout=None).enqueue()

    one, other = Job.objects.order_by("pk")
    assert (one.max_attempts, one.backoff_cap, one.lease_seconds, one.timeout_seconds) == (4, 60, 300, 90)
    assert (other.max_attempts, other.timeout_seconds, other.lease_seconds) == (1, None, 300)


def test_task_takes_its_defaults_from_the_alias_it_is_defined_for(settings, db):
    settings.TASKS = {"default": backend_settings(max_attempts=2), "slow": backend_settings(max_attempts=9)}
    add = task(FUNCTIONS["add"])

    assert add.max_attempts == 2
    assert task(backend="slow")(FUNCTIONS["give"]).max_attempts == 9
    # What a job has, it keeps: a copy for one enqueue changes only what it names.
    assert add.using(backend="slow").max_attempts == 2


def test_task_of_another_backend_gets_the_defaults_of_the_target_alias(settings, db):
    settings.TASKS = {
        "default": {"BACKEND": BACKEND_PATHS["dummy"]},
        "ours": backend_settings(max_attempts=2),
    }

    task(FUNCTIONS["add"]).using(backend="ours").enqueue(1)

    assert Job.objects.get().max_attempts == 2


def test_options_of_another_backend_are_ignored(settings, db):
    settings.TASKS = {
        "default": {"BACKEND": BACKEND_PATHS["dummy"], "OPTIONS": {"theirs": 1}},
        "ours": backend_settings(),
    }

    task(FUNCTIONS["add"]).using(backend="ours").enqueue(1)

    assert Job.objects.get().max_attempts == 10


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (
            {"retries": 3},
            r"TASKS\['default'\]\['OPTIONS'\] has the unknown option 'retries'",
        ),
        (
            {"lease": "1m"},
            r"lease of TASKS\['default'\]\['OPTIONS'\] must be from 1 to",
        ),
        ({"backoff": {"base": 2}}, "must be a Backoff, got {'base': 2}. For example: Backoff"),
    ],
)
def test_wrong_options_of_an_alias_stop_the_import_of_its_jobs(settings, db, decorate_handler, options, told):
    settings.TASKS = {"default": backend_settings(**options)}

    with pytest.raises(InvalidTaskBackend, match=told):
        decorate_handler()
