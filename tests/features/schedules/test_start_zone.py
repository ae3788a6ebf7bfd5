"""The warning for a start whose zone a schedule won't follow. The clock starts on 1 March 2026 at noon."""

from datetime import UTC, date, datetime, timedelta, timezone
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from django import forms
from django.db import connections
from django.utils.timezone import override

from django_backwave import schedules
from django_backwave.exceptions import LikelyMistake
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import DAY, HOUR, declare_schedule

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.extra_on("postgres", "mysql"),
    pytest.mark.filterwarnings("error::django_backwave.exceptions.LikelyMistake"),
]

NINE_IN_BERLIN = datetime(2026, 3, 16, 9, tzinfo=ZoneInfo("Europe/Berlin"))


def put_schedule(when, **options):
    return schedules.put("tick", tick, when, occurrence="at", kwargs={"who": "tick"}, **options)


@pytest.mark.parametrize("define", [declare_schedule, put_schedule])
def test_the_warning_names_the_first_shifted_occurrence(define, settings):
    settings.TIME_ZONE = "UTC"

    with pytest.warns(LikelyMistake, match="on 2026-03-30 it comes due at 10:00.*tz='Europe/Berlin'"):
        define(14 * DAY, start=NINE_IN_BERLIN)


def test_a_start_of_years_ago_warns_about_the_coming_year(settings):
    settings.TIME_ZONE = "UTC"

    with pytest.warns(LikelyMistake, match="on 2026-03-29"):
        put_schedule(DAY, start=NINE_IN_BERLIN.replace(year=2020))


HARMLESS = {
    "tz is given": ("UTC", DAY, {"start": NINE_IN_BERLIN, "tz": "UTC"}),
    "no whole days": ("UTC", 36 * HOUR, {"start": NINE_IN_BERLIN}),
    "crontab": ("UTC", "0 9 * * *", {"start": NINE_IN_BERLIN}),
    "ends before the clocks change": ("UTC", DAY, {"start": NINE_IN_BERLIN, "end": date(2026, 3, 28)}),
    "always in winter": ("UTC", 364 * DAY, {"start": NINE_IN_BERLIN}),
    "no daylight saving": ("UTC", DAY, {"start": NINE_IN_BERLIN.replace(tzinfo=ZoneInfo("Asia/Tokyo"))}),
    "same clock changes": ("Europe/Paris", DAY, {"start": NINE_IN_BERLIN}),
    "skipped in both zones": ("Europe/Paris", DAY, {"start": NINE_IN_BERLIN.replace(hour=2, minute=30)}),
    "microseconds": ("Europe/Paris", DAY, {"start": NINE_IN_BERLIN.replace(microsecond=7)}),
    "UTC": ("Europe/Berlin", DAY, {"start": NINE_IN_BERLIN.astimezone(UTC)}),
    "UTC by name": ("Europe/Berlin", DAY, {"start": NINE_IN_BERLIN.astimezone(ZoneInfo("Etc/UTC"))}),
    "offset": ("Europe/Berlin", DAY, {"start": NINE_IN_BERLIN.astimezone(timezone(timedelta(hours=1)))}),
    "naive": ("Europe/Berlin", DAY, {"start": NINE_IN_BERLIN.replace(tzinfo=None)}),
    "date": ("Europe/Berlin", DAY, {"start": NINE_IN_BERLIN.date()}),
}


@pytest.mark.parametrize("case", HARMLESS)
def test_a_harmless_start_does_not_warn(case, settings):
    settings.TIME_ZONE, when, options = HARMLESS[case]

    assert put_schedule(when, **options)


def test_the_zone_in_which_a_database_returns_fields_does_not_warn(settings):
    settings.TIME_ZONE = "UTC"

    with mock.patch.dict(connections.settings, legacy={"TIME_ZONE": "Europe/Berlin"}):
        assert declare_schedule(DAY, start=NINE_IN_BERLIN)


def test_a_value_fresh_from_a_form_does_not_warn(settings):
    settings.TIME_ZONE = "UTC"

    with override("Europe/Berlin"):
        start = forms.DateTimeField().clean("2026-03-16 09:00")

        assert start.tzinfo == NINE_IN_BERLIN.tzinfo
        assert put_schedule(DAY, start=start)
