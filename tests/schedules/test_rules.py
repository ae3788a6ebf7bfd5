"""What a rule may say, and which instants it names."""

import random
from bisect import bisect_left, bisect_right
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.exceptions import InvalidSchedule
from django_backwave.rules import rule_of, stored_rule
from tests.factories import NOW

MINUTE = timedelta(minutes=1)


@pytest.mark.parametrize(
    ("when", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27T00:00Z", "02:30+0100 03:30+0200 02:30+0200"),
        ("30 2,3 * * *", "2027-03-28T00:00Z", "03:30+0200 02:30+0200 03:30+0200"),
        ("30 2 * * *", "2027-10-30T00:00Z", "02:30+0200 02:30+0200 02:30+0100"),
        ("0 * * * *", "2027-10-30T23:30Z", "02:00+0200 02:00+0100 03:00+0100"),
        ("0 0-23 * * *", "2027-10-30T23:30Z", "02:00+0200 02:00+0100 03:00+0100"),
        ("@hourly", "2027-03-27T23:30Z", "01:00+0100 03:00+0200 04:00+0200"),
    ],
)
def test_nights_when_clocks_change(when, start, expected):
    times = rule_of(when, "Europe/Berlin").upcoming(datetime.fromisoformat(start), 3)

    assert " ".join(f"{each:%H:%M%z}" for each in times) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tz", "day"),
    [
        ("Europe/Berlin", "2027-03-28"),
        ("Europe/Berlin", "2027-10-31"),
        ("America/New_York", "2027-11-07"),
        ("Australia/Lord_Howe", "2027-04-04"),
        ("Australia/Lord_Howe", "2027-10-03"),
        ("Africa/Cairo", "2024-04-26"),
        ("Africa/Cairo", "2024-11-01"),
        ("Pacific/Apia", "2011-12-30"),
    ],
)
def test_a_rule_agrees_with_a_walk_over_every_minute(tz, day):
    draw, zone, middle = random.Random(day), ZoneInfo(tz), datetime.fromisoformat(day)
    walk = [middle + n * MINUTE for n in range(-5000, 5000)]
    for number in range(8):
        minutes = draw.sample(range(60), 3)
        hours = range(24) if number < 2 else draw.sample([0, 1, 2, 3, 23], 3)
        if number < 2:
            walls = [each.replace(tzinfo=UTC).astimezone(zone) for each in walk]
        else:
            walls = [each.replace(tzinfo=zone) for each in walk]
        times = sorted(
            {each.astimezone(UTC) for each in walls if each.minute in minutes and each.hour in hours}
        )
        rule = rule_of(f"{','.join(map(str, minutes))} {','.join(map(str, hours))} * * *", tz)
        near = [each for each in times if abs(each - middle.replace(tzinfo=UTC)) < timedelta(hours=24)]
        for at in near + [each + draw.uniform(-90, 90) * MINUTE for each in near]:
            assert rule.after(at) == times[bisect_right(times, at)], (rule.text, at)
            assert rule.before(at) == times[bisect_left(times, at) - 1], (rule.text, at)


@pytest.mark.parametrize(
    ("when", "tz", "text"),
    [
        (" @Daily\n", "UTC", "0 0 * * * UTC"),
        ("“0\t7  * *\u00a0MON-Fri”", " europe/berlin ", "0 7 * * mon-fri Europe/Berlin"),
        ("0, 30 7 * January Monday", "America/New York", "0,30 7 * jan mon America/New_York"),
        ("0 7 * * sat-sun", ZoneInfo("Asia/Tokyo"), "0 7 * * sat-7 Asia/Tokyo"),
        ("0 7 L * sun-sun", UTC, "0 7 l * sun-sun UTC"),
        (timedelta(minutes=90), None, "every 5400 s"),
    ],
)
def test_times_as_people_type_them(when, tz, text):
    assert rule_of(when, tz).text == text


@pytest.mark.parametrize(
    ("when", "tz", "said"),
    [
        ("0 7 * *", None, "has 4. They are: minute"),
        ("0 0 7 * * mon", None, "has 6"),
        ("60 7 * * *", None, "is '60', and must be 0 to 59"),
        ("*/0 * * * *", None, "The minute"),
        ("*/90 * * * *", None, "timedelta(minutes=90)"),
        ("0 22-2 * * *", None, "from low to high"),
        ("0 7 ? * *", None, "The day of month"),
        ("0 7 * 13 *", None, "jan to dec"),
        ("0 7 * * moday", None, "is 'moday'"),
        ("0 7 30 2 *", None, "no such date"),
        ("0 7 */31 * mon#2", None, "no such date"),
        ("07:05", None, "5 7 * * *"),
        ("@reboot", None, "There are: @hourly"),
        pytest.param("1," * 10**6, None, "500 characters", id="long"),
        ("@daily", "Berlin", "Did you mean 'Europe/Berlin'"),
        ("@daily", "Europe/Berln", "Did you mean 'Europe/Berlin'"),
        ("@daily", "", "no time zone ''"),
        ("@daily", "Europe", "no time zone"),
        (30, None, "or a timedelta, got 30"),
        (NOW, None, "run_after"),
        (timedelta(0), None, "must be 1 to"),
        (timedelta(1), "UTC", "takes no tz"),
    ],
)
def test_a_refusal_says_what_is_wrong(when, tz, said):
    with pytest.raises(InvalidSchedule) as refused:
        rule_of(when, tz)

    assert said in str(refused.value)


FIELD = st.sampled_from(["*", "*/7", "1-5", "2", "3,6"]) | st.lists(
    st.sampled_from([*"*,-/#0125L", "lw", "31", "sun", "feb", "²"]), min_size=1, max_size=4
).map("".join)


@settings(max_examples=300, derandomize=True)
@given(
    st.lists(FIELD, min_size=5, max_size=5).map(" ".join)
    | st.text()
    | st.timedeltas(timedelta(0), timedelta(999)),
    st.datetimes(datetime(2020, 1, 1), datetime(2090, 1, 1), timezones=st.just(UTC)),
)
def test_any_time_is_refused_or_survives_being_stored(when, at):
    try:
        rule = rule_of(when)
    except InvalidSchedule:
        return
    first = stored_rule(rule.text).after(at)

    assert rule.before(first) <= at < first == rule.after(at) == rule.before(rule.after(first))
    assert rule.explain()
