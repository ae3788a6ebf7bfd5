"""A parameter that is annotated as `date` or `datetime` gets its occurrence as one."""

from datetime import UTC, date, datetime
from functools import wraps
from zoneinfo import ZoneInfo

import pytest

from django_backwave import job
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock
from tests.features.schedules.support import DAY, declare, keeper, look

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.extra_on("postgres", "mysql"),
]

BERLIN = ZoneInfo("Europe/Berlin")
received = []


def parsing(handler):
    @wraps(handler)
    def wrapper(when):
        return handler(date.fromisoformat(when))

    return wrapper


@job(key="day:{when}")
def takes_date(when: date):
    received.append(when)


@job(key="time:{when}")
def takes_datetime(when: "datetime | None" = None):
    received.append(when)


@job(key="either:{when}")
def takes_either(when: date | str):
    received.append(when)


@job(key="parsed:{when}")
@parsing
def behind_a_decorator(when: date):
    received.append(when)


@pytest.mark.parametrize(
    ("handler", "pattern", "value", "text"),
    [
        (takes_date, ":%Y-%m-%d", date(2027, 3, 9), "2027-03-09"),
        (takes_date, ":%Y-%m-01", date(2027, 3, 1), "2027-03-01"),
        (takes_date, ":%d.%m.%Y", date(2027, 3, 9), "09.03.2027"),
        (takes_date, "", date(2027, 3, 9), "2027-03-09T00:30:00+01:00"),
        (takes_datetime, "", datetime(2027, 3, 9, 0, 30, tzinfo=BERLIN), "2027-03-09T00:30:00+01:00"),
        (takes_datetime, ":%Y-%m-%d", datetime(2027, 3, 9, tzinfo=BERLIN), "2027-03-09"),
        (takes_either, ":%Y-%m-%d", "2027-03-09", "2027-03-09"),
        (behind_a_decorator, ":%Y-%m-%d", date(2027, 3, 9), "2027-03-09"),
    ],
)
def test_the_handler_gets_its_type_and_the_key_keeps_the_string(handler, pattern, value, text):
    received.clear()
    with virtual_clock(datetime(2027, 3, 8, tzinfo=UTC)) as clock:
        declare(handler, "30 0 * * *", tz="Europe/Berlin", occurrence=f"when{pattern}")
        worker = keeper()
        clock.advance(DAY)
        look(worker)
        run_jobs()

    assert repr(received) == repr([value])
    assert Job.objects.get().key.partition(":")[2] == text
