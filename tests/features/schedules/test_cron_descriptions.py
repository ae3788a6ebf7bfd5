"""The sentence of a crontab line is true to its times."""

import calendar
import random
import re
from datetime import UTC, date, datetime, time, timedelta

import pytest

from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.crontab import parse_rule

DAYS, MONTHS = list(calendar.day_name), list(calendar.month_name)
NTH = ["first", "second", "third", "fourth", "fifth"]


@pytest.mark.parametrize(
    ("when", "said"),
    [
        ("0 6 1/1 * fri", "At 06:00 every day"),
        ("0 0 */90 * *", "At 00:00 on day 1 of the month"),
        ("0 9 * * */14", "At 09:00 on Sunday"),
        ("*/45 * * * *", "At minutes 0 and 45 of every hour"),
        ("*/5 * * * *", "Every 5 minutes"),
        ("*/15 9-17 * * mon-fri", "Every 15 minutes from 09:00 to 17:45 on Monday to Friday"),
        ("0 22-6 * * *", "At minute 0 of hours 0 to 6, 22 and 23 every day"),
        ("0 6 13 * fri", "At 06:00 on day 13 of the month, and also on Friday"),
        ("0 6 */15 * fri", "At 06:00 on days 1, 16 and 31 of the month, but only on Friday"),
        ("0 6,18 LW 3,9 *", "At 06:00 and 18:00 on the last weekday of the month, in March and September"),
        ("0 6 * * mon#1", "At 06:00 on the first Monday of the month"),
    ],
)
def test_explain_describes_cron_rules_in_english(when, said):
    assert parse_rule(when).explain() == said


def parse_number_list(listed, number=int):
    """Read a list such as "1, 3 to 5 and 9"."""
    spans = (part.split(" to ") for part in re.split(", | and ", listed))
    return {each for span in spans for each in range(number(span[0]), number(span[-1]) + 1)}


def minute_of_day(clock):
    return int(clock[:2]) * 60 + int(clock[3:])


def minutes_in_description(text):
    if every := re.fullmatch(r"Every (?:minute|(\d+) minutes)(?: from (.+))?", text):
        spans = (span.split(" to ") for span in (every[2] or "00:00 to 23:59").split(" and from "))
        step = int(every[1] or 1)
        return {
            n for first, last in spans for n in range(minute_of_day(first), minute_of_day(last) + 1, step)
        }
    if at := re.fullmatch(r"At minutes? (.+) of (?:every hour|hours? (.+))", text):
        return {
            hour * 60 + minute
            for hour in parse_number_list(at[2] or "0 to 23")
            for minute in parse_number_list(at[1])
        }
    return parse_number_list(text.removeprefix("At "), minute_of_day)


def description_includes_day(text, day):
    if ", but only on " in text:
        return all(description_includes_day(part, day) for part in text.split(", but only on "))
    if ", and also on " in text:
        return any(description_includes_day(part, day) for part in text.split(", and also on "))
    month = [day.replace(day=n + 1) for n in range(calendar.monthrange(day.year, day.month)[1])]
    alike = [each for each in month if each.weekday() == day.weekday()]
    named = {"the last day": month[-1], "the last weekday": max(each for each in month if each.weekday() < 5)}
    named |= {f"the {nth} {DAYS[day.weekday()]}": each for nth, each in zip(NTH, alike, strict=False)}
    named[f"the last {DAYS[day.weekday()]}"] = alike[-1]
    for part in re.split(", | and ", re.sub(r"^days? | of the month", "", text)):
        if part.startswith("the "):
            claimed = named.get(part) == day
        else:
            claimed = (
                day.day in parse_number_list(part)
                if part[0].isdigit()
                else day.weekday() in parse_number_list(part, DAYS.index)
            )
        if claimed:
            return True
    return False


def random_cron_field(draw, low, high, *special):
    def term():
        first, last, step = (
            draw.randint(low, high),
            draw.randint(low, high),
            draw.choice([1, 2, 3, 5, 7, 15, 45]),
        )
        span = draw.choice(["*", f"{first}", f"{first}-{last}", f"{low}", f"{low}-{high}", "H"])
        return draw.choice([span, span, f"{span}/{step}", draw.choice([f"{first}", *special])])

    return ",".join(term() for _ in range(draw.choice([1, 1, 2, 3]))) if draw.random() < 0.75 else "*"


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_explain_matches_the_actual_occurrences_of_random_rules(seed):
    draw, read = random.Random(seed), 0
    fields = [
        (0, 59, "*/5", "*/30"),
        (0, 23),
        (1, 31, "L", "LW"),
        (1, 12),
        (0, 7, "5L", "7#1", "2#5", "*/2/2"),
    ]
    while read < 60:
        try:
            rule = parse_rule(
                " ".join(random_cron_field(draw, *field) for field in fields), "UTC", name="report"
            )
        except InvalidSchedule:
            continue
        read, said = read + 1, rule.explain()
        times, days, months = re.fullmatch(r"(.+?)(?: every day| on (.+?))?(?:, in (.+))?", said).groups()
        months = parse_number_list(months or "January to December", MONTHS.index)

        def first_on(day, rule=rule):
            return rule.after(datetime.combine(day, time(), UTC) - timedelta(seconds=1))

        coming = at = first_on(date(2028, 1, 1))
        minutes = set()
        while at.date() == coming.date():
            minutes.add(at.hour * 60 + at.minute)
            at = rule.after(at)
        assert minutes_in_description(times) == minutes, (rule.when, said)
        for day in (date(2028, 1, 1) + timedelta(n) for n in range(366)):
            coming = first_on(day) if coming.date() < day else coming
            claimed = day.month in months and (days is None or description_includes_day(days, day))
            assert claimed == (coming.date() == day), (rule.when, said, day)
