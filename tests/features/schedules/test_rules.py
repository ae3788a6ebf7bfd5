"""What a rule may say, and which instants it names."""

import random
from bisect import bisect_left, bisect_right
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.crontab import (
    parse_form_rule,
    parse_rule,
    parse_stored_rule,
    rule_warnings,
)
from tests.support.factories import NOW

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
def test_cron_times_are_correct_across_dst_transitions(when, start, expected):
    times = parse_rule(when, "Europe/Berlin").upcoming(datetime.fromisoformat(start), 3)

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
def test_after_and_before_match_a_brute_force_search_around_dst_transitions(tz, day):
    draw, zone, middle = random.Random(day), ZoneInfo(tz), datetime.fromisoformat(day)
    walk = [middle + n * MINUTE for n in range(-5000, 5000)]
    elapsed = [each.replace(tzinfo=UTC).astimezone(zone) for each in walk]
    on_the_wall = [each.replace(tzinfo=zone) for each in walk]
    for number in range(8):
        minutes = draw.sample(range(60), 3)
        hours = range(24) if number < 2 else draw.sample([0, 1, 2, 3, 23], 3)
        walls = elapsed if number < 2 else on_the_wall
        times = sorted(
            {each.astimezone(UTC) for each in walls if each.minute in minutes and each.hour in hours}
        )
        rule = parse_rule(f"{','.join(map(str, minutes))} {','.join(map(str, hours))} * * *", tz)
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
def test_parse_rule_normalizes_case_whitespace_quotes_and_names(when, tz, text):
    assert parse_rule(when, tz).text == text


@pytest.mark.parametrize(
    ("when", "tz", "said"),
    [
        ("0 7 * *", None, "has 4. They are: minute"),
        ("0 0 7 * * mon", None, "has 6"),
        ("60 7 * * *", None, "is '60', and must be 0 to 59"),
        ("*/0 * * * *", None, "The minute"),
        ("*/90 * * * *", None, "timedelta(minutes=90)"),
        ("0 22-24 * * *", None, "is '22-24'"),
        ("0 22-2/0 * * *", None, "is '22-2/0'"),
        ("0 7 * * fri-mon/14", None, "can be 7 at most"),
        ("H/90 * * * *", None, "timedelta(minutes=90)"),
        ("H(0-60) * * * *", None, "must be 0 to 59"),
        ("H(0-9)/20 * * * *", None, "can be 10 at most"),
        ("0 0 H(20-31) * *", None, "the days 1 to 28"),
        pytest.param("H/2," * 99 + "0 * * * *", None, "written out this has", id="long when written out"),
        ("0 0 12 * * ?", None, "Leave out seconds"),
        ("0 0 12 ? * MON-FRI 2027", None, "a year at the end"),
        ("0 7 * * * /usr/bin/backup --all", None, "no command, user or comment. Write only 0 7 * * *"),
        ("0 3 * * * # night", None, "no command, user or comment. Write only 0 3 * * *"),
        ("0 7 * * Monday root run-parts", None, "with 'root run-parts'"),
        ("0 0 7 * * mon /usr/bin/backup", None, "Leave out seconds"),
        ("@daily ./backup.sh", None, "Write only @daily"),
        ("0 7 * * * Europe/Berlin", None, "Give 'Europe/Berlin' as the zone (tz), and as the time only 0 7"),
        ("@daily (utc)", None, "Give 'utc' as the zone"),
        ("CRON_TZ=Asia/Tokyo 0 7 * * *", None, "Give 'Asia/Tokyo' as the zone"),
        ("every 5 minutes", None, "give a timedelta"),
        ("0 7 ? * *", None, "The day of month"),
        ("0 7 * 13 *", None, "jan to dec"),
        ("0 7 * * moday", None, "is 'moday'"),
        ("0 7 30 2 *", None, "no such date"),
        ("0 7 */31 * mon#2", None, "no such date"),
        ("07:05", None, "5 7 * * *"),
        ("@reboot", None, "There are: @hourly"),
        pytest.param("1," * 10**6, None, "500 characters", id="long"),
        ("@daily", "Berlin", "in the form Region/City"),
        ("@daily", "", "no time zone ''"),
        ("@daily", "Europe", "no time zone"),
        (30, None, "or a timedelta, got 30"),
        (NOW, None, "run_after"),
        (timedelta(0), None, "must be 1 to"),
        (timedelta(1), "UTC", "takes no tz"),
    ],
)
def test_invalid_rule_raises_invalid_schedule_with_an_explanation(when, tz, said):
    with pytest.raises(InvalidSchedule) as refused:
        parse_rule(when, tz, name="report")

    assert said in str(refused.value)


@pytest.mark.parametrize(
    ("when", "plain"),
    [
        ("0 22-6 * * *", "0 22-23,0-6 * * *"),
        ("0 22-6/3 * * *", "0 22,1-4/3 * * *"),
        ("50-10/5,30 0 * * *", "50-55/5,0-10/5,30 0 * * *"),
        ("0 0 28-3 nov-feb *", "0 0 28-31,1-3 nov-dec,jan-feb *"),
        ("0 0 * * Friday-Monday", "0 0 * * fri-sat,sun-mon"),
        ("0 0 * * fri-tue/2", "0 0 * * fri,sun-tue/2"),
        ("0 0 * * 6-0", "0 0 * * sat,sun"),
        ("0 0 * * 7-2", "0 0 * * sun-tue"),
    ],
)
def test_a_range_wraps_and_its_step_goes_on_as_in_celery(when, plain):
    assert parse_rule(when).when == plain


@pytest.mark.parametrize(
    ("when", "plain"),
    [
        ("H H H H H", "29 21 2 jun sun"),
        ("H/15 H(22-5) * * H(mon-fri)", "14-59/15 3 * * fri"),
        ("h(0-29)/10,45 3 H/7 * *", "9-29/10,45 3 2-23/7 * *"),
    ],
)
def test_hashed_h_fields_resolve_to_stable_values(when, plain):
    assert parse_rule(when, name="shop.jobs.send_usage").when == plain


@pytest.mark.parametrize(
    ("when", "field", "expected"),
    [
        ("H * * * *", "minutes", [{n} for n in range(60)]),
        ("H(0-29) * * * *", "minutes", [{n} for n in range(30)]),
        ("H/15 * * * *", "minutes", [{n, n + 15, n + 30, n + 45} for n in range(15)]),
        ("H(0-29)/10 * * * *", "minutes", [{n, n + 10, n + 20} for n in range(10)]),
        ("0 H(22-1) * * *", "hours", [{22}, {23}, {0}, {1}]),
        ("0 H/24 * * *", "hours", [{n} for n in range(24)]),
        ("0 0 H * *", "days", [{n} for n in range(1, 29)]),
        ("0 0 H/14 * *", "days", [{n, n + 14} for n in range(1, 15)]),
        ("0 0 1 H *", "months", [{n} for n in range(1, 13)]),
        ("0 0 * * H", "weekdays", [{n} for n in range(7)]),
        ("0 0 * * H(sat-sun)", "weekdays", [{6}, {0}]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_hashed_h_fields_cover_exactly_their_allowed_range(when, field, expected):
    lines = {parse_rule(when, name=f"digest-{n}").when for n in range(8 * len(expected))}

    assert {frozenset(getattr(CronSim(line, NOW), field)) for line in lines} == set(map(frozenset, expected))


@pytest.mark.parametrize(
    ("when", "tz", "said"),
    [
        ("0 0 */90 * *", "UTC", "does not mean every 90 days"),
        ("0 9 * * */14", "UTC", "can be 7 at most"),
        ("0 9 1 1/24 *", "UTC", "does not mean every 24 months"),
    ],
)
def test_stored_rule_with_an_oversized_step_loads_with_a_warning(when, tz, said):
    rule = parse_stored_rule(f"{when} {tz}")
    [doubt] = rule_warnings(rule)

    assert (rule.when, rule.zone.key) == (when, tz)
    assert said in doubt.text


@pytest.mark.parametrize("tz", ["UTC", "Etc/GMT+8", "EST"])
def test_step_equal_to_the_field_size_and_fixed_offset_zones_give_no_warning(tz):
    assert rule_warnings(parse_rule("*/60 */24 */31 */12 */7", tz)) == []


@pytest.mark.parametrize(
    ("when", "tz", "instant", "named"),
    [
        ("30 23 * * *", "America/Nuuk", "2027-03-28T01:30Z", "2027-03-27T23:30:00-02:00"),
        ("0 23 * * *", "America/Nuuk", "2027-03-28T01:00Z", "2027-03-27T23:00:00-02:00"),
        ("30 23 * * *", "America/Nuuk", "2027-03-29T00:30Z", "2027-03-28T23:30:00-01:00"),
        ("30 2 * * *", "Europe/Berlin", "2027-03-28T01:30Z", "2027-03-28T02:30:00+01:00"),
        ("30 2,3 * * *", "Europe/Berlin", "2027-03-28T01:30Z", "2027-03-28T03:30:00+02:00"),
        ("30 * * * *", "Europe/Berlin", "2027-03-28T01:30Z", "2027-03-28T03:30:00+02:00"),
        ("30 * * * *", "Europe/Berlin", "2027-10-31T01:30Z", "2027-10-31T02:30:00+01:00"),
        ("0 7 30 12 *", "Pacific/Apia", "2011-12-30T17:00Z", "2011-12-30T07:00:00-10:00"),
        # These two come from run_now().
        ("30 2 * * *", "Europe/Berlin", "2027-03-28T01:10Z", "2027-03-28T03:10:00+02:00"),
        ("0 7 * * *", "Europe/Berlin", "2027-03-28T06:00Z", "2027-03-28T08:00:00+02:00"),
    ],
)
def test_to_local_time_uses_the_old_offset_only_for_times_skipped_by_dst(when, tz, instant, named):
    assert parse_rule(when, tz).to_local_time(datetime.fromisoformat(instant)).isoformat() == named


@pytest.mark.parametrize("seconds", [1, 1.5, 60, 5400, 3600, 86_400, 90 * 86_400])
def test_a_form_takes_an_interval_in_both_ways_that_it_is_shown(seconds):
    rule = parse_rule(timedelta(seconds=seconds))

    for shown in (rule.when, rule.explain()):
        assert parse_form_rule(shown, "Asia/Tokyo", name="report").text == rule.text


def valid_fields(lowest, highest, *special_terms):
    """Return a strategy for a valid crontab field. Its ranges may wrap around."""
    value = st.integers(lowest, highest)
    step = st.integers(1, highest - lowest)
    term = st.one_of(
        st.sampled_from(["*", "H", *special_terms]),
        value.map(str),
        st.builds("{}/{}".format, st.sampled_from("*H"), step),
        st.builds("{}-{}".format, value, value),
        st.builds("{}-{}/{}".format, value, value, step),
        st.builds("H({}-{})".format, value, st.just(highest)),
    )
    return st.lists(term, min_size=1, max_size=2).map(",".join)


#: Every month has the days up to 28, so no line names a date that doesn't exist.
VALID_CRONTABS = st.tuples(
    valid_fields(0, 59),
    valid_fields(0, 23),
    valid_fields(1, 28, "L", "LW"),
    valid_fields(1, 12, "feb", "November-February"),
    valid_fields(0, 6, "7", "sat-sun", "Friday-mon", "5L", "1#2"),
).map(" ".join)
ZONES = st.sampled_from(["UTC", "Europe/Berlin", "America/Nuuk", "Australia/Lord_Howe"])
INSTANTS = st.datetimes(datetime(2020, 1, 1), datetime(2090, 1, 1), timezones=st.just(UTC))
GARBLED_FIELDS = st.lists(
    st.sampled_from([*"*,-/#0125LH()", "lw", "31", "sun", "feb", "²"]), min_size=1, max_size=4
).map("".join)


def assert_round_trips_through_storage(rule, at):
    stored = parse_stored_rule(rule.text)
    first = stored.after(at)

    assert (stored.text, stored.zone) == (rule.text, rule.zone)
    assert rule.before(first) <= at < first == rule.after(at) == rule.before(rule.after(first))
    assert stored.explain() == rule.explain() != ""


@settings(max_examples=60, derandomize=True)
@given(VALID_CRONTABS, ZONES, INSTANTS)
def test_any_valid_crontab_is_accepted_and_round_trips_through_storage(when, tz, at):
    assert_round_trips_through_storage(parse_rule(when, tz, name="report"), at)


@settings(max_examples=40, derandomize=True)
@given(st.timedeltas(timedelta(seconds=1), timedelta(days=999)), INSTANTS)
def test_any_valid_interval_is_accepted_and_round_trips_through_storage(interval, at):
    rule = parse_rule(interval)

    assert rule.after(rule.after(at)) - rule.after(at) == interval
    assert_round_trips_through_storage(rule, at)


@st.composite
def crontabs_with_a_garbled_field(draw):
    """The other fields are `*`, because the parser stops at the first invalid field."""
    fields = ["*"] * 5
    fields[draw(st.integers(0, 4))] = draw(GARBLED_FIELDS)
    return " ".join(fields)


@settings(max_examples=150, derandomize=True)
@given(crontabs_with_a_garbled_field() | st.text() | st.timedeltas())
def test_any_rule_is_either_refused_or_round_trips_through_storage(when):
    try:
        rule = parse_rule(when, name="report")
    except InvalidSchedule:
        return

    assert_round_trips_through_storage(rule, NOW)
