"""``django_backwave.schedules``, and ``run_schedules()``."""

from unittest import mock

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import schedules
from django_backwave.client import registry
from django_backwave.exceptions import ForeignTransaction, InvalidArguments, InvalidSchedule, ScheduleNotFound
from django_backwave.models import Action, Job, Schedule
from django_backwave.testing import run_jobs, run_schedules
from tests.features.schedules.handlers import daily, tick, unkeyable
from tests.features.schedules.support import (
    DAY,
    HOUR,
    declare_schedule,
    declare_task_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)
from tests.store.races import run_concurrently
from tests.support.factories import NOW

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.repeat_on("postgres", "mysql"),
]


def put_schedule(when="@hourly", task=tick, **options):
    given = {"kwargs": {"who": "tick"}, "occurrence": "at:%d %H:%M", "overlap": True} | options
    return schedules.put("tick", task, when, **given)


def test_a_running_worker_follows_put_and_remove(clock):
    worker = start_scheduler()
    assert worker.poll().next_due_in is None

    assert put_schedule(task="tick")
    run_schedulers_for(clock, 2 * HOUR, worker)
    assert [schedules.remove("tick"), schedules.remove("tick")] == [True, False]
    clock.advance(HOUR)
    poll_schedules(worker)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00"]


def test_declared_lists_the_schedules_of_the_code_without_a_query(django_assert_num_queries):
    put_schedule()
    second, first = (declare_schedule("@daily", name=name) for name in ("second", "first"))

    with django_assert_num_queries(0):
        assert schedules.declared() == [first, second]


def test_put_updates_an_outdated_job_name():
    put_schedule()
    Schedule.objects.update(job_name="former")

    assert put_schedule()
    assert Schedule.objects.get().job_name == "tick"


def test_put_of_an_unchanged_schedule_runs_one_select_without_a_lock():
    put_schedule("@hourly")

    with CaptureQueriesContext(connection) as statements:
        assert not put_schedule("0  * * * *")

    assert [(each["sql"][:6], "UPDATE" in each["sql"]) for each in statements] == [("SELECT", False)]


def test_put_drops_a_due_occurrence_for_a_new_rule_but_not_for_new_arguments(clock):
    put_schedule()
    clock.advance(1.75 * HOUR)
    put_schedule("30 * * * *")
    worker = start_scheduler()
    clock.advance(HOUR)
    put_schedule("30 * * * *", kwargs={"who": "ana"})
    poll_schedules(worker)

    assert (enqueued_occurrences(), enqueued_occurrences("ana")) == ([], ["01 14:30"])


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_put_belongs_to_the_callers_transaction():
    with transaction.atomic():
        put_schedule()
        transaction.set_rollback(True)
    with pytest.raises(ForeignTransaction), transaction.atomic(using="other"):
        put_schedule()

    assert not Schedule.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_concurrent_puts_create_the_schedule_once():
    assert sorted(run_concurrently(put_schedule, put_schedule, put_schedule, put_schedule)) == [
        False,
        False,
        False,
        True,
    ]
    assert Action.objects.get().result == "added"


@pytest.mark.parametrize(
    ("task", "said"),
    [
        ("os.getcwd", "no job named 'os.getcwd'"),
        ("Tick", "mean 'tick'"),
        (tick.using(priority=3), "changed priority"),
    ],
)
def test_only_registered_jobs_can_be_stored(task, said):
    with pytest.raises(InvalidSchedule, match=said):
        put_schedule(task=task)


def test_the_packages_own_jobs_cannot_be_stored():
    with mock.patch.object(tick.func, "__module__", "django_backwave.x"), pytest.raises(InvalidSchedule):
        put_schedule()


def test_a_stored_schedule_waits_for_a_worker_that_knows_its_job(clock):
    put_schedule()
    clock.advance(3 * HOUR)
    with mock.patch.object(registry, "names", return_value=["daily"]):
        start_scheduler()
    assert enqueued_occurrences() == []

    start_scheduler()

    assert enqueued_occurrences() == ["01 15:00"]


def test_arguments_that_no_longer_fit_make_an_unroutable_job(clock):
    put_schedule()
    Schedule.objects.update(job_name="flaky")

    run_schedulers_for(clock, HOUR, start_scheduler())

    assert [run.outcome for run in run_jobs(raise_errors=False)] == ["unroutable"]


@pytest.mark.parametrize("define", [declare_schedule, put_schedule])
def test_override_survives_a_deploy_and_take_back_does_not_catch_up(clock, define):
    define("0 * * * *", catch_up=9)
    old = start_scheduler()
    assert schedules.override("tick", "15 * * * *", actor="ana")
    assert not schedules.override("tick", "15 * * * *")
    define("30 * * * *", catch_up=9)
    new = start_scheduler()
    run_schedulers_for(clock, 1.75 * HOUR, old, new)

    assert [schedules.take_back("tick"), schedules.take_back("tick")] == [True, False]
    run_schedulers_for(clock, HOUR, new)

    assert enqueued_occurrences() == ["01 12:15", "01 13:15", "01 14:30"]
    assert Action.objects.get(actor="ana").detail == "0 * * * * UTC → 15 * * * * UTC"


def test_an_override_keeps_the_zone_and_needs_no_worker_first(clock):
    declare_schedule("@daily", tz="Asia/Tokyo", occurrence="at")
    schedules.override("tick", "0 7 * * *")

    run_schedulers_for(clock, DAY, start_scheduler())

    assert enqueued_occurrences() == ["2026-03-02T07:00:00+09:00"]


def test_a_paused_schedule_can_be_run_now(clock):
    put_schedule()
    assert [schedules.pause("tick"), schedules.pause(" tick ")] == [True, False]
    put_schedule("30 * * * *")

    assert schedules.run_now("tick").created
    run_schedulers_for(clock, 2 * HOUR, start_scheduler())

    assert enqueued_occurrences() == ["01 12:00"]


def test_declared_and_stored_schedules_have_separate_namespaces(clock):
    declare_schedule(overlap=False)
    put_schedule(overlap=False)
    run_schedulers_for(clock, HOUR, start_scheduler())

    assert {job.key for job in Job.objects.all()} == {"schedule:code:tick", "schedule:stored:tick"}
    with pytest.raises(InvalidSchedule, match="'code:tick' or 'stored:tick'"):
        schedules.pause("tick")
    with pytest.raises(ScheduleNotFound, match="Did you mean 'tick'"):
        schedules.pause("tik\0")
    schedules.remove("tick")
    assert Schedule.objects.get().pk == "code:tick"


def test_upcoming_gives_local_times():
    times = schedules.upcoming("0 7 * * mon#1", tz="Europe/Berlin", count=2)

    assert [each.isoformat() for each in times] == ["2026-03-02T07:00:00+01:00", "2026-04-06T07:00:00+02:00"]
    with pytest.raises(InvalidSchedule, match="1 to 1,000"):
        schedules.upcoming("@daily", count=10**9)


def test_run_schedules_runs_only_the_named_ones(clock):
    declare_task_schedule(daily, "0 12 * * *", occurrence="day:%F")
    declare_schedule()
    put_schedule()

    results = run_schedules("daily", until=3 * DAY)

    assert [each.kwargs["day"] for each in results] == ["2026-03-02", "2026-03-03", "2026-03-04"]
    assert (Job.objects.count(), clock.now) == (3, NOW + 3 * DAY)


def test_run_schedules_can_run_the_jobs_on_the_way():
    put_schedule(overlap=False)

    assert [each.output for each in run_schedules("tick", until=2 * HOUR, run=True)] == [
        "01 13:00",
        "01 14:00",
    ]
    assert len(run_schedules("tick", until=5 * HOUR)) == 1


def test_run_schedules_raises_what_a_worker_would_log():
    with pytest.raises(InvalidArguments, match="LookupError"):
        run_schedules(declare_task_schedule(unkeyable, "@hourly"), until=DAY)
    with pytest.raises(TypeError, match="needs names"):
        run_schedules(until=DAY)
