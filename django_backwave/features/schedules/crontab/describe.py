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
_FEW = 6


def sentence(cron: CronSim) -> str:
    """Return a sentence that names the times of day, the days and the months."""
    text = _times(sorted(cron.minutes), sorted(cron.hours))
    if days := _days(cron):
        text += f" on {days}"
    elif len(cron.hours) < 24:
        text += " every day"
    if len(cron.months) < len(MONTHS):
        text += f", in {_listed(_spans(cron.months, lambda month: MONTHS[month - 1]))}"
    return text


def _times(minutes: list[int], hours: list[int]) -> str:
    if len(minutes) * len(hours) <= _FEW:
        return "At " + _listed([f"{hour:02}:{minute:02}" for hour in hours for minute in minutes])
    step, runs = 60 // len(minutes), _runs(hours)
    if step < 60 and minutes == list(range(0, 60, step)) and 60 % step == 0 and len(runs) <= 2:
        every = "Every minute" if step == 1 else f"Every {step} minutes"
        spans = [f"from {run[0]:02}:00 to {run[-1]:02}:{minutes[-1]}" for run in runs]
        return every if len(hours) == 24 else f"{every} {_listed(spans)}"
    of = "every hour" if len(hours) == 24 else _numbered("hour", hours)
    return f"At {_numbered('minute', minutes)} of {of}"


def _days(cron: CronSim) -> str:
    """Describe the days. Return an empty string if the rule matches every day."""
    dates, weekdays = _dates(cron), _weekdays(cron)
    if dates and weekdays:
        return f"{dates}, but only on {weekdays}" if cron.day_and else f"{dates}, and also on {weekdays}"
    return dates or weekdays if cron.day_and else ""


def _dates(cron: CronSim) -> str:
    numbers = sorted(cron.days - _LAST_DAYS.keys())
    if len(numbers) == 31:
        return ""
    parts = [_numbered("day", numbers)] if numbers else []
    parts += [words for day, words in _LAST_DAYS.items() if day in cron.days]
    return f"{' and '.join(parts)} of the month"


def _weekdays(cron: CronSim) -> str:
    weekly = {each % 7 or 7 for each in cron.weekdays if isinstance(each, int)}  # Sunday is 7, to sort last
    if len(weekly) == len(WEEKDAYS):
        return ""
    monthly = sorted({(each[0] % 7, each[1]) for each in cron.weekdays if isinstance(each, tuple)})
    parts = _spans(weekly, lambda day: WEEKDAYS[day % 7])
    return _listed(parts + [f"the {_NTH[nth]} {WEEKDAYS[day]} of the month" for day, nth in monthly])


def _numbered(unit: str, values: list[int]) -> str:
    return f"{unit}{'s' if len(values) > 1 else ''} {_listed(_spans(values, str))}"


def _spans(values: Iterable[int], word: Callable[[int], str]) -> list[str]:
    """Return a word for each value, but "first to last" for three or more consecutive values."""
    spans: list[str] = []
    for run in _runs(values):
        spans += [f"{word(run[0])} to {word(run[-1])}"] if len(run) > 2 else map(word, run)
    return spans


def _runs(values: Iterable[int]) -> list[list[int]]:
    runs: list[list[int]] = []
    for value in sorted(values):
        if runs and runs[-1][-1] == value - 1:
            runs[-1].append(value)
        else:
            runs.append([value])
    return runs


def _listed(parts: list[str]) -> str:
    return f"{', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else parts[0]
