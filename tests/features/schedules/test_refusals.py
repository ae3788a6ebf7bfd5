"""A repeating key or an oversized step is refused, but schedules that are stored with one still run."""

from unittest import mock

import pytest

from django_backwave import schedules
from django_backwave.exceptions import InvalidSchedule
from django_backwave.models import Job, Schedule
from tests.features.schedules.handlers import daily, tick
from tests.features.schedules.support import DAY, declare_task_schedule, run_schedulers_for, start_scheduler

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def store_without_refusals(*args, **options):
    with (
        mock.patch.object(schedules, "refuse_repeated_key"),
        mock.patch.object(schedules, "refuse_oversized_steps"),
    ):
        schedules.put(*args, **options)


def test_put_refuses_a_key_that_repeats():
    with pytest.raises(InvalidSchedule, match=r"'report:February'.*comes again.*with its year"):
        schedules.put("report", daily, "@monthly", occurrence="day:%B")

    assert not Schedule.objects.exists()


def test_put_refuses_an_oversized_step():
    with pytest.raises(InvalidSchedule, match=r"every 14 days.*timedelta\(days=14\)"):
        schedules.put("report", tick, "0 9 * * */14")

    assert not Schedule.objects.exists()


def test_upcoming_refuses_an_oversized_step_so_that_a_form_catches_it():
    with pytest.raises(InvalidSchedule, match="every 90 days"):
        schedules.upcoming("0 0 */90 * *")


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize(("when", "said"), [("0 0 */90 * *", "every 90 days"), ("@hourly", "comes again")])
def test_override_refuses_a_misleading_time(when, said, is_stored):
    if is_stored:
        schedules.put("daily", daily, "@daily", occurrence="day:%Y-%m-%d %I")
    else:
        declare_task_schedule(daily, "@daily", occurrence="day:%Y-%m-%d %I")

    with pytest.raises(InvalidSchedule, match=said):
        schedules.override("daily", when)

    assert not Schedule.objects.filter(override__isnull=False).exists()


def test_a_schedule_whose_key_repeats_anyway_can_be_moved():
    declare_task_schedule(daily, "@monthly", occurrence="day:%B")

    assert schedules.override("daily", "0 5 1 * *")


def test_a_stored_schedule_of_an_unknown_job_can_be_moved():
    schedules.put("report", tick, "@daily")
    Schedule.objects.update(job_name="elsewhere")

    assert schedules.override("report", "0 5 * * *")


def test_a_stored_schedule_with_both_faults_still_runs(clock):
    store_without_refusals("report", daily, "0 0 */90 * *", tz="UTC", occurrence="day:%B")

    run_schedulers_for(clock, 35 * DAY, start_scheduler())

    assert [job.key for job in Job.objects.all()] == ["report:April"]
