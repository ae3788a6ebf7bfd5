"""A stored schedule belongs to the tenant that has stored it, and a declared one to none."""

import pickle
from datetime import timedelta

import pytest
from django.tasks.signals import task_enqueued

from django_backwave import schedules
from django_backwave.exceptions import DuplicateKey, InvalidSchedule, ScheduleNotFound
from django_backwave.features.schedules.declared import find_declared_schedule
from django_backwave.models import Schedule
from django_backwave.testing import run_jobs, run_schedules
from tests.integration.personal_data.conftest import own_registry, write_module  # noqa: F401
from tests.integration.tenants import jobs
from tests.integration.tenants.support import (
    EVERYONE,
    active_tenant,
    as_tenant,
    call_as_everyone,
    delete_tenant,
    refreshed,
)

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.repeat_on("postgres", "mysql"),
]


def store_report():
    return schedules.put("report", jobs.report_tenant, "0 3 * * *")


def test_equal_schedules_run_for_their_tenants(clock):
    assert all(call_as_everyone(store_report))
    assert not any(call_as_everyone(store_report))

    results = run_schedules(
        "acme/report", "globex/report", "report", until=clock.now + timedelta(days=1), run=True
    )

    assert dict(zip(refreshed(results, "return_value"), refreshed(results, "key"), strict=True)) == {
        "acme": "schedule:stored:acme/report",
        "globex": "schedule:stored:globex/report",
        None: "schedule:stored:report",
    }


def test_run_schedules_calls_receivers_for_the_schedules_tenant(clock):
    def note_tenant(**_):
        jobs.seen.append(active_tenant())

    call_as_everyone(store_report)

    task_enqueued.connect(note_tenant)
    try:
        run_schedules("acme/report", until=clock.now + timedelta(days=1))
    finally:
        task_enqueued.disconnect(note_tenant)

    assert jobs.seen == ["acme"]


def test_changes_by_name_reach_only_the_tenants_schedule():
    call_as_everyone(store_report)

    with as_tenant("acme"):
        schedules.pause("report")
        schedules.override("stored:report", "0 5 * * *")
        assert schedules.why("report").reasons[0].code == "schedule-paused"
        assert schedules.remove("report")
        assert not schedules.remove("globex/report")
        with pytest.raises(ScheduleNotFound):
            schedules.run_now("stored:globex/report")

    untouched = Schedule.objects.filter(paused_at=None, override=None)
    assert {each.pk for each in untouched} == {"stored:globex/report", "stored:report"}


def test_run_now_without_a_tenant_enqueues_for_the_schedules_tenant():
    call_as_everyone(store_report)

    for name in ("acme/report", "globex/report", "report"):
        schedules.run_now(name)

    assert [run.result.output for run in run_jobs()] == EVERYONE


def test_declared_schedule_has_no_tenant_even_if_a_tenant_imports_and_runs_it(write_module):  # noqa: F811
    source = f"""
        from django_backwave import schedule
        from {jobs.__name__} import report_tenant

        schedule(report_tenant, "0 3 * * *", name="nightly")
    """
    with as_tenant("acme"):
        __import__(write_module(source))
        schedules.run_now("nightly")

    assert [run.result.return_value for run in run_jobs()] == [None]
    assert pickle.loads(pickle.dumps(find_declared_schedule("code:nightly"))).tenant is None  # noqa: S301


def test_put_without_a_tenant_cannot_move_a_schedule_to_the_public_schema():
    call_as_everyone(store_report)

    with pytest.raises(InvalidSchedule, match="while its tenant is current"):
        schedules.put("acme/report", jobs.report_tenant, "0 4 * * *")


def test_upcoming_hashes_the_same_name_as_put():
    with as_tenant("acme"):
        schedules.put("report", jobs.report_tenant, "H H * * *")
        assert schedules.upcoming("H H * * *", name="report")[0] == Schedule.objects.get().next_at


def test_schedule_of_a_deleted_tenant_makes_no_job_and_can_be_removed():
    call_as_everyone(store_report)
    delete_tenant("acme")

    with pytest.raises(ValueError, match="doesn't exist"):
        schedules.run_now("acme/report")
    assert schedules.remove("acme/report")


def test_process_without_the_setting_refuses_a_tenants_schedule(settings):
    call_as_everyone(store_report)
    settings.BACKWAVE = {}

    with pytest.raises(ValueError, match="is not set"):
        schedules.run_now("acme/report")


@pytest.mark.usefixtures("without_prefixes")
class TestWithoutPrefixes:
    def test_tenant_adopts_an_earlier_schedule_with_its_pause(self):
        store_report()
        schedules.pause("report")

        with as_tenant("acme"):
            assert store_report()
        schedules.run_now("report")

        assert Schedule.objects.get().paused_at
        assert run_jobs()[0].result.output == "acme"

    def test_another_tenants_schedule_is_out_of_reach(self):
        with as_tenant("acme"):
            store_report()

        with as_tenant("globex"):
            assert not schedules.remove("report")
            with pytest.raises(ScheduleNotFound):
                schedules.pause("report")
            with pytest.raises(InvalidSchedule, match="belongs to a tenant"):
                store_report()

    def test_run_now_does_not_return_another_tenants_job(self):
        with as_tenant("acme"):
            jobs.debounced_echo.enqueue("secret")

        with as_tenant("globex"):
            schedules.put("index", jobs.debounced_echo, "0 3 * * *", args=["own"])
            with pytest.raises(DuplicateKey, match="another tenant"):
                schedules.run_now("index")
