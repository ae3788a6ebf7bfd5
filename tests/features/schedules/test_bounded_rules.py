"""The occurrences of rules with a start and an end, compared with dateutil's, and their stored text."""

import pickle
import random
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest
from dateutil import rrule
from dateutil.tz import resolve_imaginary
from hypothesis import given
from hypothesis import strategies as st

from django_backwave.core.bounds import MAX_SECONDS
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.crontab import parse_rule, parse_stored_rule, readable_rule
from tests.features.schedules.support import DAY, HOUR, SECOND

LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
BERLIN = ZoneInfo("Europe/Berlin")

#: Among these, the clocks change at midnight, by half an hour, by two hours, and backwards in spring.
ZONES = [
    *("Europe/Berlin", "Europe/Dublin", "America/New_York", "America/Santiago", "America/Havana"),
    *("Australia/Lord_Howe", "Pacific/Chatham", "Africa/Cairo", "Africa/Casablanca", "Antarctica/Troll"),
]


def days_of_clock_changes(zone):
    noons = (datetime(2024, 1, 1, 12) + number * DAY for number in range(730))
    return [noon.date() for noon in noons if zone.utcoffset(noon) != zone.utcoffset(noon - DAY)]


def random_rule_and_reference(rng, zone, change):
    """Return a time and a start shortly before a change of the clocks, and dateutil's rule for them."""
    days, hour, minute = rng.choice([1, 2, 7, 14]), rng.choice([0, 1, 2, 3, 9, 23]), rng.choice([0, 15, 50])
    start = datetime.combine(change - rng.randrange(3) * days * DAY, time(hour, minute), zone)
    match rng.choice(["days", "hours", "crontab"]):
        case "days":
            return days * DAY, start, rrule.rrule(rrule.DAILY, start, interval=days, count=60)
        case "hours":
            hours = rng.choice([1, 5, 36])
            utc_start = resolve_imaginary(start).astimezone(UTC)
            return hours * HOUR, start, rrule.rrule(rrule.HOURLY, utc_start, interval=hours, count=60)
        case _:
            return f"{minute} {hour} * * *", start.date(), rrule.rrule(rrule.DAILY, start, count=60)


@pytest.mark.parametrize("zone", [ZoneInfo(name) for name in ZONES], ids=str)
def test_occurrences_around_daylight_saving_changes_agree_with_dateutil(zone):
    rng, changes = random.Random(zone.key), days_of_clock_changes(zone)
    for _ in range(150):
        when, start, reference = random_rule_and_reference(rng, zone, rng.choice(changes))
        endless = [resolve_imaginary(each).astimezone(UTC) for each in reference]
        last = rng.choice(endless[:6])
        end = rng.choice([last, last - SECOND, last.astimezone(zone).date()])
        if isinstance(end, datetime):
            expected = [at for at in endless if at <= end]
        else:
            expected = [at for at in endless if at.astimezone(zone).date() <= end]

        declared = parse_rule(when, zone, start=start, end=end)

        for rule in (declared, parse_stored_rule(declared.text)):
            assert rule.text == declared.text
            assert [at.astimezone(UTC) for at in rule.upcoming(LONG_AGO, 99)] == expected, rule.text
            assert rule.due_occurrences(LONG_AGO, endless[-1], 99) == expected, rule.text


def test_start_in_the_second_of_two_equal_hours_is_the_first_occurrence():
    rule = parse_rule(DAY, BERLIN, start=datetime(2026, 10, 25, 1, 30, tzinfo=UTC))

    assert list(map(str, rule.upcoming(LONG_AGO, 2))) == [
        "2026-10-25 02:30:00+01:00",
        "2026-10-26 02:30:00+01:00",
    ]


def test_handler_gets_the_named_time_of_an_occurrence_that_the_clocks_skip():
    rule = parse_rule(DAY, BERLIN, start=datetime(2026, 3, 28, 2, 30))

    assert f"{rule.to_local_time(rule.after(rule.start)):%d %H:%M}" == "29 02:30"


def test_stored_text_has_bounds_only_if_given_and_survives_pickling():
    rule = parse_rule(14 * DAY, BERLIN, start=datetime(2027, 3, 15, 9, 0, 0, 999), end=date(2027, 4, 12))

    assert (
        rule.text == "every 1209600 s | 2027-03-15T09:00:00+01:00 2027-04-12T23:59:59+02:00 Europe/Berlin |"
    )
    assert pickle.loads(pickle.dumps(rule)).upcoming(LONG_AGO, 5) == rule.upcoming(LONG_AGO, 5)  # noqa: S301
    assert parse_rule(14 * DAY, start=None, end=None).text == "every 1209600 s"


@pytest.mark.parametrize("when", [SECOND, MAX_SECONDS * SECOND, "0 0 29 2 *"], ids=str)
@pytest.mark.parametrize("start", [date(1900, 1, 1), date(8999, 12, 31)], ids=str)
def test_extreme_starts_have_a_next_occurrence(when, start):
    rule = parse_stored_rule(parse_rule(when, BERLIN, start=start).text)

    assert rule.upcoming(LONG_AGO, 1)[0].date() >= start


@pytest.mark.parametrize("which", ["start", "end"])
@pytest.mark.parametrize(
    "value", ["2027-01-01", "", 0, timedelta(3), date.today, date.max, datetime.min.replace(tzinfo=UTC)]
)
def test_invalid_bound_is_refused_by_name(which, value):
    with pytest.raises(InvalidSchedule, match=f"^{which} must be .* got "):
        parse_rule(DAY, BERLIN, **{which: value})


def test_interval_with_only_an_end_takes_no_time_zone():
    with pytest.raises(InvalidSchedule, match="no tz unless it comes with a start"):
        parse_rule(DAY, BERLIN, end=date(2027, 1, 1))


@given(st.integers(0, 85), st.integers(0, 8), st.text("09-+:T |Z\0", max_size=5))
def test_damaged_text_is_refused_or_still_a_rule(position, removed, inserted):
    text = parse_rule(DAY, BERLIN, start=date(2027, 3, 15), end=date(2027, 4, 12)).text
    damaged = text[:position] + inserted + text[position + removed :]

    assert readable_rule(damaged).startswith(damaged.partition(" | ")[0])
    with suppress(InvalidSchedule):
        assert parse_stored_rule(damaged).after(LONG_AGO) > LONG_AGO
