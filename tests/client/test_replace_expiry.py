"""A replacement keeps the job's expiry, unless its caller passes ``expires``, be that None."""

import json
import pickle
from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave import PreparedEnqueue, enqueue_many, job
from django_backwave.models import Job
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


@job(key="remind", on_conflict="replace", unique_for="pending")
def remind(text): ...


WAYS = {
    "enqueue": lambda task: task.enqueue("new"),
    "a later using()": lambda task: task.using(priority=1).enqueue("new"),
    "batch": lambda task: enqueue_many(task, [(("newer",), {}), (("new",), {})]),
    "prepared text": lambda task: PreparedEnqueue.loads(task.prepare("new").dumps()).enqueue(),
    "pickled task": lambda task: pickle.loads(pickle.dumps(task)).enqueue("new"),  # noqa: S301
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_passed", [True, False], ids=["expires=None", "left out"])
def test_only_an_explicit_none_removes_the_expiry(clock, way, is_passed):
    remind.using(expires=600).enqueue("old")

    WAYS[way](remind.using(expires=None) if is_passed else remind)

    kept = clock.now + timedelta(seconds=600)
    assert Job.objects.get().expires_at == (None if is_passed else kept)


@pytest.mark.django_db(databases="__all__", transaction=True)
def test_none_removes_the_expiry_through_the_outbox(settings):
    settings.BACKWAVE = {"DATABASE": "other"}
    remind.using(expires=600).enqueue("old")

    with transaction.atomic():
        remind.using(expires=None, outbox="default").enqueue("new")
    run_jobs(database="default")

    assert Job.objects.using("other").get().expires_at is None


@pytest.mark.parametrize("step", [1, -1], ids=["None last", "None first"])
def test_expires_none_does_not_override_an_expiry_from_another_using_call(clock, step):
    remind.using(expires=600).enqueue("old")
    first, second = (900, None)[::step]

    remind.using(expires=first).using(expires=second).enqueue("new")

    assert Job.objects.get().expires_at == clock.now + timedelta(seconds=900)


def test_expires_none_does_not_change_the_prepared_job_or_its_digest():
    plain, with_none = (
        json.loads(each.prepare("a").dumps()) for each in (remind, remind.using(expires=None))
    )

    assert (with_none["job"], with_none["digest"]) == (plain["job"], plain["digest"])
