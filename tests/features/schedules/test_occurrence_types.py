"""An occurrence is a string, whatever the handler's annotation says, unless the schedule names a type."""

from datetime import UTC, date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from django.contrib.auth.models import User
from django.tasks import task

from django_backwave import job, schedules
from django_backwave.exceptions import InvalidSchedule
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock
from tests.features.schedules.support import DAY, declare_task_schedule, poll_schedules, start_scheduler

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

BERLIN = ZoneInfo("Europe/Berlin")
received = []


@job
def parses_its_day(when: date):
    received.append(date.fromisoformat(when))


@job
def names_a_file(when: date):
    received.append(f"report-{when}.csv")


@job
def names_a_file_by_time(when: datetime | None = None):
    received.append(f"report-{when}.csv")


@job(key="report:{when}")
def keeps_its_argument(when, price=None):
    received.append(when)


@job
def counts_earlier_users(when):
    received.append((when, User.objects.filter(date_joined__lt=when).count()))


@task
def takes_only_json(when): ...


def run_one_occurrence(handler, occurrence, *, stored=False, **options):
    """Run the job of 9 March 2027 at 0:30 in Berlin, and return what the handler has noted."""
    received.clear()
    options = {"tz": "Europe/Berlin", "occurrence": occurrence, **options}
    with virtual_clock(datetime(2027, 3, 8, tzinfo=UTC)) as clock:
        if stored:
            schedules.put("report", handler, "30 0 * * *", **options)
        else:
            declare_task_schedule(handler, "30 0 * * *", **options)
        worker = start_scheduler()
        clock.advance(DAY)
        poll_schedules(worker)
        run_jobs()
    [noted] = received
    return noted


@pytest.mark.parametrize(
    ("handler", "occurrence", "noted"),
    [
        (parses_its_day, "when:%Y-%m-%d", date(2027, 3, 9)),
        (names_a_file, "when:%Y-%m", "report-2027-03.csv"),
        (names_a_file_by_time, "when", "report-2027-03-09T00:30:00+01:00.csv"),
        (names_a_file, "when:%d as date", "report-09 as date.csv"),
    ],
)
def test_occurrence_is_passed_as_a_string_regardless_of_the_annotation(handler, occurrence, noted):
    assert run_one_occurrence(handler, occurrence) == noted


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize(
    ("occurrence", "value"),
    [
        ("when as date", date(2027, 3, 9)),
        ("when as datetime", datetime(2027, 3, 9, 0, 30, tzinfo=BERLIN)),
    ],
)
def test_occurrence_as_date_or_datetime_is_typed_and_has_the_key_of_a_direct_enqueue(
    occurrence, value, stored
):
    assert repr(run_one_occurrence(keeps_its_argument, occurrence, stored=stored)) == repr(value)
    assert not keeps_its_argument.enqueue(value).created


def test_a_date_has_the_key_of_its_iso_format():
    run_one_occurrence(keeps_its_argument, "when as date", kwargs={"price": Decimal(1)})

    assert Job.objects.get().key == "report:2027-03-09"


def test_a_time_that_daylight_saving_skips_is_passed_as_the_instant_of_its_job():
    received.clear()
    with virtual_clock(datetime(2027, 3, 27, 12, tzinfo=UTC)) as clock:
        declare_task_schedule(
            keeps_its_argument, "30 2 * * *", tz="Europe/Berlin", occurrence="when as datetime"
        )
        worker = start_scheduler()
        clock.advance(DAY)
        poll_schedules(worker)
        run_jobs()

    assert [each.astimezone(UTC) for each in received] == [datetime(2027, 3, 28, 1, 30, tzinfo=UTC)]


def test_without_time_zone_support_a_datetime_is_naive(settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "UTC"

    noted = run_one_occurrence(counts_earlier_users, "when as datetime")

    assert noted == (datetime.fromisoformat("2027-03-08 23:30"), 0)


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (keeps_its_argument, {"occurrence": "when as time"}, '"day as date"'),
        (keeps_its_argument, {"occurrence": "when as date:%Y"}, '"day as date"'),
        (keeps_its_argument, {"occurrence": "when as date", "kwargs": {"when": 1}}, "out of kwargs"),
        (takes_only_json, {"occurrence": "when as date"}, "@job"),
    ],
)
def test_a_type_that_cannot_be_passed_is_refused_at_the_declaration(handler, options, message):
    with pytest.raises(InvalidSchedule, match=message):
        declare_task_schedule(handler, "30 0 * * *", **options)
