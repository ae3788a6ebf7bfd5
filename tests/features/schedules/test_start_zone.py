"""Which time zone an interval follows if it has a start and no ``tz``."""

from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

import dateutil.tz
import pytest

from django_backwave import schedules
from django_backwave.exceptions import InvalidSchedule
from django_backwave.models import Schedule
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import (
    DAY,
    declare_schedule,
    enqueued_occurrences,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

#: Berlin's clocks go forward on 29 March.
NINE_IN_BERLIN = datetime(2026, 3, 16, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.fixture(autouse=True)
def _project_in_tokyo(clock, settings):
    settings.TIME_ZONE = "Asia/Tokyo"


def put_schedule(when, **options):
    return schedules.put(
        "tick", tick, when, occurrence="at:%d %H:%M", kwargs={"who": "tick"}, overlap=True, **options
    )


@pytest.mark.parametrize("define", [declare_schedule, put_schedule])
def test_an_interval_keeps_the_time_of_day_of_its_start(define, clock):
    define(14 * DAY, start=NINE_IN_BERLIN)

    run_schedulers_for(clock, 30 * DAY, start_scheduler())

    assert enqueued_occurrences() == ["16 09:00", "30 09:00"]


def test_tz_wins_over_the_zone_of_the_start():
    _, second = schedules.upcoming(14 * DAY, start=NINE_IN_BERLIN, tz="UTC", count=2)

    assert second.isoformat() == "2026-03-30T08:00:00+00:00"


@pytest.mark.parametrize(
    "start",
    [
        pytest.param(NINE_IN_BERLIN.astimezone(UTC), id="UTC"),
        pytest.param(NINE_IN_BERLIN.astimezone(ZoneInfo("Etc/UTC")), id="UTC by name"),
        pytest.param(NINE_IN_BERLIN.astimezone(timezone(timedelta(hours=1))), id="offset"),
        pytest.param(NINE_IN_BERLIN.replace(tzinfo=None), id="naive"),
        pytest.param(NINE_IN_BERLIN.date(), id="date"),
    ],
)
def test_a_start_without_a_named_zone_counts_in_the_projects_zone(start):
    [first] = schedules.upcoming(DAY, start=start, count=1)

    assert first.tzinfo == ZoneInfo("Asia/Tokyo")


class NamelessZone(tzinfo):
    """Has a zone's rules but not its name, as the zones of dateutil 2 do."""

    def __init__(self, name):
        self._rules = ZoneInfo(name)

    def utcoffset(self, at):
        return at and self._rules.utcoffset(at)

    def dst(self, at):
        return self._rules.dst(at)

    def tzname(self, at):
        return self._rules.tzname(at)

    def fromutc(self, at):
        return self._rules.fromutc(at.replace(tzinfo=self._rules)).replace(tzinfo=self)


def nine_in_nameless(zone):
    return NINE_IN_BERLIN.replace(tzinfo=NamelessZone(zone))


def test_a_start_in_dateutils_zone_from_a_string_of_rules_is_refused():
    start = NINE_IN_BERLIN.replace(tzinfo=dateutil.tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3"))

    with pytest.raises(InvalidSchedule, match="Pass tz"):
        schedules.upcoming(DAY, start=start)


def test_tz_takes_any_zone_that_has_its_name_as_key():
    berlin = NamelessZone("Europe/Berlin")
    berlin.key = "Europe/Berlin"  # as in dateutil 4

    [first] = schedules.upcoming("0 9 * * *", tz=berlin, count=1)

    assert first.tzinfo == ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize("define", [declare_schedule, put_schedule])
@pytest.mark.parametrize(
    ("start_zone", "project_zone"),
    [("Europe/Berlin", "UTC"), ("Asia/Tokyo", "Europe/Berlin"), ("America/New_York", "Europe/Berlin")],
)
def test_a_start_in_a_nameless_zone_is_refused_if_its_time_of_day_would_move(
    define, settings, start_zone, project_zone
):
    settings.TIME_ZONE = project_zone

    with pytest.raises(InvalidSchedule, match="Pass tz"):
        define(14 * DAY, start=nine_in_nameless(start_zone))


@pytest.mark.parametrize(
    ("when", "start_zone", "tz"),
    [
        pytest.param(DAY, "Europe/Berlin", None, id="the project's zone"),
        pytest.param(DAY, "Europe/London", None, id="the same changes of the clocks"),
        pytest.param(DAY, "UTC", None, id="only an instant"),
        pytest.param(DAY, "Asia/Tokyo", "Asia/Tokyo", id="with tz"),
        pytest.param(364 * DAY, "Asia/Tokyo", None, id="always in winter"),
        pytest.param(timedelta(hours=5), "Asia/Tokyo", None, id="elapsed time"),
    ],
)
def test_a_start_in_a_nameless_zone_is_accepted_if_its_times_are_certain(settings, when, start_zone, tz):
    settings.TIME_ZONE = "Europe/Berlin"
    start = nine_in_nameless(start_zone)

    assert schedules.upcoming(when, start=start, tz=tz, count=1) == [start]


#: Berlin's clocks go forward two days later.
FRIDAY_BEFORE_SUMMER_TIME = datetime(2026, 3, 27, 9, tzinfo=NamelessZone("Europe/Berlin"))


def test_a_start_in_a_nameless_zone_is_accepted_if_it_ends_before_the_clocks_change():
    start = FRIDAY_BEFORE_SUMMER_TIME

    assert schedules.upcoming(DAY, start=start, end=start + DAY, count=1) == [start]


def test_a_start_in_a_nameless_zone_is_refused_if_it_ends_just_after_the_clocks_change():
    with pytest.raises(InvalidSchedule, match="Pass tz"):
        schedules.upcoming(DAY, start=FRIDAY_BEFORE_SUMMER_TIME, end=FRIDAY_BEFORE_SUMMER_TIME + 3 * DAY)


def test_a_start_in_a_nameless_zone_is_accepted_if_its_clocks_changed_only_in_the_past():
    start = nine_in_nameless("America/Sao_Paulo").replace(year=2018, month=6)

    [first] = schedules.upcoming(DAY, start=start, count=1)

    assert first.astimezone(start.tzinfo).hour == 9


def test_a_start_in_a_nameless_zone_is_refused_if_its_summer_time_began_years_later():
    with pytest.raises(InvalidSchedule, match="Pass tz"):
        schedules.upcoming(DAY, start=nine_in_nameless("Europe/Berlin").replace(year=1970))


def test_a_start_in_the_projects_zone_is_accepted_at_a_time_that_the_clocks_skip(settings):
    settings.TIME_ZONE = "Europe/Berlin"
    sunday_night = datetime(2026, 3, 15, 2, 30, tzinfo=NamelessZone("Europe/Berlin"))

    assert schedules.upcoming(DAY, start=sunday_night, count=1) == [sunday_night]


@pytest.mark.parametrize("days_later", range(1, 8))
def test_a_start_whose_occurrences_miss_the_hour_between_two_clock_changes_is_always_accepted(
    settings, clock, days_later
):
    settings.TIME_ZONE = "America/Chicago"
    start = datetime(2026, 1, 5, 1, tzinfo=NamelessZone("America/New_York"))
    clock.advance(days=days_later)

    [first] = schedules.upcoming(DAY, start=start, count=1)

    assert first.astimezone(start.tzinfo).hour == 1


@pytest.mark.parametrize("days_later", range(1, 8))
@pytest.mark.parametrize(
    ("start_zone", "hour", "project_zone"),
    [("Asia/Jerusalem", 9, "Europe/Berlin"), ("America/New_York", 3, "America/Los_Angeles")],
)
def test_a_start_that_moves_on_only_a_few_days_of_a_year_is_always_refused(
    settings, clock, days_later, start_zone, hour, project_zone
):
    settings.TIME_ZONE = project_zone
    start = datetime(2026, 1, 5, hour, tzinfo=NamelessZone(start_zone))
    clock.advance(days=days_later)

    with pytest.raises(InvalidSchedule, match="Pass tz"):
        schedules.upcoming(DAY, start=start)


class AucklandWithoutItsLastSummer(NamelessZone):
    """Keeps standard time after the last change of a zone's file, as dateutil 2 does."""

    def __init__(self):
        super().__init__("Pacific/Auckland")

    def utcoffset(self, at):
        return timedelta(hours=12) if at and (at.year, at.month) >= (2037, 9) else super().utcoffset(at)

    def fromutc(self, at):
        return at + timedelta(hours=12) if (at.year, at.month) >= (2037, 9) else super().fromutc(at)


def test_a_start_in_the_projects_zone_is_accepted_although_its_rules_end_in_2037(settings):
    settings.TIME_ZONE = "Pacific/Auckland"
    start = NINE_IN_BERLIN.replace(tzinfo=AucklandWithoutItsLastSummer())

    assert schedules.upcoming(DAY, start=start, count=1) == [start]


def test_a_crontab_ignores_the_zone_of_its_start():
    [first] = schedules.upcoming("0 9 * * *", start=NINE_IN_BERLIN, count=1)

    assert first.isoformat() == "2026-03-17T09:00:00+09:00"


def test_a_stored_rule_keeps_its_zone_until_the_next_put(clock):
    put_schedule(14 * DAY, start=NINE_IN_BERLIN, tz="Asia/Tokyo")
    run_schedulers_for(clock, 30 * DAY, start_scheduler())
    assert enqueued_occurrences() == ["16 17:00", "30 17:00"]

    assert put_schedule(14 * DAY, start=NINE_IN_BERLIN)
    assert "Europe/Berlin" in Schedule.objects.get().rule
