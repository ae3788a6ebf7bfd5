"""A `run_after` that is a timedelta counts from each enqueue, by the database's clock."""

import pickle
from datetime import UTC, datetime, timedelta

import pytest
from django.tasks import task

from django_backwave import JobState, Limit, enqueue_many, job
from django_backwave.exceptions import InvalidJob, InvalidSchedule
from django_backwave.models import Job
from django_backwave.testing import assert_enqueued, assert_not_enqueued, run_jobs, virtual_clock
from tests.features.schedules.support import declare_task_schedule

pytestmark = [pytest.mark.django_db(databases="__all__"), pytest.mark.repeat_on("postgres", "mysql")]

START, MINUTES = datetime(2026, 3, 1, tzinfo=UTC), timedelta(minutes=5)


@job
def remind(): ...


@job(limit=Limit("reminders", at_once=1))
def remind_under_a_limit(): ...


def portable(): ...


@pytest.fixture(autouse=True)
def clock():
    with virtual_clock(START) as clock:
        yield clock


WAYS = {
    "enqueue": lambda later: later.enqueue(),
    "batch": lambda later: enqueue_many(later, [((), {})])[0],
    "prepared": lambda later: later.prepare().enqueue(),
    "key": lambda later: later.using(key="once").enqueue(),
    "pickled": lambda later: pickle.loads(pickle.dumps(later)).enqueue(),  # noqa: S301
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("handler", [remind, remind_under_a_limit], ids=["plain", "limit"])
def test_timedelta_run_after_counts_from_enqueue_and_not_from_using(clock, handler, way):
    later = handler.using(run_after=MINUTES)
    clock.advance(hours=1)

    result = WAYS[way](later)

    assert Job.objects.get().due_at == clock.now + MINUTES
    assert run_jobs() == []
    clock.advance(minutes=5)
    assert [run.result.id for run in run_jobs()] == [result.id]


def test_result_exposes_a_timedelta_run_after_as_a_datetime():
    assert remind.using(run_after=MINUTES).enqueue().task.run_after == START + MINUTES


def test_each_replacement_postpones_the_job(clock):
    debounced = remind.using(key="index", on_conflict="replace", unique_for="pending", run_after=MINUTES)
    debounced.enqueue()
    clock.advance(minutes=4)

    debounced.enqueue()

    assert Job.objects.get().due_at == clock.now + MINUTES


def test_outbox_delay_counts_from_enqueue_and_not_from_delivery(settings, clock):
    settings.BACKWAVE = {"DATABASE": "other", "ALLOW_SEPARATE_TRANSACTION": True}
    remind.using(outbox="default", run_after=MINUTES).enqueue()
    clock.advance(minutes=1)

    run_jobs(database="default")

    assert Job.objects.using("other").get().due_at == START + MINUTES


@pytest.mark.parametrize("delay", [timedelta(), -MINUTES], ids=str)
def test_a_delay_that_is_over_makes_the_job_due_immediately(delay):
    remind.using(run_after=MINUTES).using(run_after=delay).enqueue()

    assert [run.result.state for run in run_jobs()] == [JobState.SUCCEEDED]


@pytest.mark.parametrize("expires", [MINUTES, START + MINUTES], ids=["duration", "datetime"])
def test_a_job_that_would_expire_first_is_refused(expires):
    with pytest.raises(InvalidJob, match=r"expires of .* than run_after"):
        remind.using(run_after=MINUTES, expires=expires).enqueue()

    assert not Job.objects.exists()


def test_delay_is_refused_if_too_long_or_used_on_a_plain_task_or_schedule(settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    with pytest.raises(InvalidJob, match="must be at most"):
        remind.using(run_after=timedelta.max)
    with pytest.raises(InvalidJob, match="Django's @task takes no other"):
        task(portable).using(run_after=MINUTES)
    with pytest.raises(InvalidSchedule, match="Leave out run_after"):
        declare_task_schedule(remind.using(run_after=MINUTES), "@daily")


def test_assert_enqueued_matches_a_job_by_its_delay(clock):
    remind.using(run_after=MINUTES).enqueue()
    clock.advance(minutes=2)

    assert_enqueued(remind.using(run_after=MINUTES))
    assert_not_enqueued(remind.using(run_after=MINUTES - timedelta(minutes=1)))
    assert_not_enqueued(remind.using(run_after=2 * MINUTES))


def test_assert_enqueued_matches_a_replaced_job_by_its_delay(clock):
    debounced = remind.using(key="index", on_conflict="replace", unique_for="pending", run_after=MINUTES)
    debounced.enqueue()
    clock.advance(minutes=4)
    debounced.enqueue()

    assert_enqueued(remind.using(run_after=MINUTES))
    assert_not_enqueued(remind.using(run_after=MINUTES - timedelta(minutes=1)))
