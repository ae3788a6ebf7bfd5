"""Describes in English the wall-clock times that a crontab line matches.

The description is built from the values that cronsim matches, never from how a field is written. cronsim's
own description follows the spelling, and wrongly calls ``*/45`` "every 45th minute".
"""

from collections.abc import Callable, Iterable

from cronsim import CronSim

WEEKDAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
MONTHS = (
    *("January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)

_NTH = {1: "first", 2: "second", 3: "third", 4: "fourth", 5: "fifth", CronSim.LAST: "last"}
_LAST_DAYS = {CronSim.LAST: "the last day", CronSim.LAST_WEEKDAY: "the last weekday"}

#: Up to this many times of day are listed one by one.
_MAX_LISTED_TIMES = 6


def describe_crontab(cron: CronSim) -> str:
    """Return a sentence that names the times of day, the days and the months."""
    text = _describe_times(sorted(cron.minutes), sorted(cron.hours))
    if days := _describe_days(cron):
        text += f" on {days}"
    elif len(cron.hours) < 24:
        text += " every day"
    if len(cron.months) < len(MONTHS):
        text += f", in {_join_with_and(_describe_ranges(cron.months, lambda month: MONTHS[month - 1]))}"
    return text


def _describe_times(minutes: list[int], hours: list[int]) -> str:
    if len(minutes) * len(hours) <= _MAX_LISTED_TIMES:
        return "At " + _join_with_and([f"{hour:02}:{minute:02}" for hour in hours for minute in minutes])
    step, runs = 60 // len(minutes), _group_consecutive(hours)
    if step < 60 and minutes == list(range(0, 60, step)) and 60 % step == 0 and len(runs) <= 2:
        every = "Every minute" if step == 1 else f"Every {step} minutes"
        spans = [f"from {run[0]:02}:00 to {run[-1]:02}:{minutes[-1]}" for run in runs]
        return every if len(hours) == 24 else f"{every} {_join_with_and(spans)}"
    of = "every hour" if len(hours) == 24 else _describe_numbers("hour", hours)
    return f"At {_describe_numbers('minute', minutes)} of {of}"


def _describe_days(cron: CronSim) -> str:
    """Describe in English on which days a crontab matches. Return an empty string if it matches every day."""
    dates, weekdays = _describe_days_of_month(cron), _describe_weekdays(cron)
    if dates and weekdays:
        return f"{dates}, but only on {weekdays}" if cron.day_and else f"{dates}, and also on {weekdays}"
    return dates or weekdays if cron.day_and else ""


def _describe_days_of_month(cron: CronSim) -> str:
    numbers = sorted(cron.days - _LAST_DAYS.keys())
    if len(numbers) == 31:
        return ""
    parts = [_describe_numbers("day", numbers)] if numbers else []
    parts += [words for day, words in _LAST_DAYS.items() if day in cron.days]
    return f"{' and '.join(parts)} of the month"


def _describe_weekdays(cron: CronSim) -> str:
    weekly = {each % 7 or 7 for each in cron.weekdays if isinstance(each, int)}  # Sunday is 7, to sort last
    if len(weekly) == len(WEEKDAYS):
        return ""
    monthly = sorted({(each[0] % 7, each[1]) for each in cron.weekdays if isinstance(each, tuple)})
    parts = _describe_ranges(weekly, lambda day: WEEKDAYS[day % 7])
    return _join_with_and(parts + [f"the {_NTH[nth]} {WEEKDAYS[day]} of the month" for day, nth in monthly])


def _describe_numbers(unit: str, values: list[int]) -> str:
    return f"{unit}{'s' if len(values) > 1 else ''} {_join_with_and(_describe_ranges(values, str))}"


def _describe_ranges(values: Iterable[int], label_of: Callable[[int], str]) -> list[str]:
    """Return the label of each value, and shorten three or more consecutive values to "first to last"."""
    spans: list[str] = []
    for run in _group_consecutive(values):
        spans += [f"{label_of(run[0])} to {label_of(run[-1])}"] if len(run) > 2 else map(label_of, run)
    return spans


def _group_consecutive(values: Iterable[int]) -> list[list[int]]:
    runs: list[list[int]] = []
    for value in sorted(values):
        if runs and runs[-1][-1] == value - 1:
            runs[-1].append(value)
        else:
            runs.append([value])
    return runs


def _join_with_and(parts: list[str]) -> str:
    return f"{', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else parts[0]
