"""Parses a crontab line as people type it, and normalizes it to five standard fields.

The normalized fields contain no ``H`` (a value derived from the schedule's name) and no range that wraps
around, such as ``22-2``. So the cronsim library and the workers of every release can read them.
"""

import re
from collections.abc import Iterator
from datetime import datetime
from hashlib import sha256
from itertools import takewhile
from typing import NamedTuple

from cronsim import CronSim, CronSimError

from django_backwave.core.bounds import RULE_LENGTH
from django_backwave.core.text.user_input import clean_input
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.crontab.describe import MONTHS, WEEKDAYS
from django_backwave.features.schedules.crontab.zones import zone_names


class _Field(NamedTuple):
    """One of the five crontab fields. ``values`` is its range, and ``words`` has month or weekday names."""

    name: str
    allowed: str
    unit: str
    values: range
    words: tuple[str, ...] = ()


_MINUTE = _Field("minute", "0 to 59", "minutes", range(60))
_HOUR = _Field("hour", "0 to 23", "hours", range(24))
_DAY = _Field("day of month", "1 to 31, L or LW", "days", range(1, 32))
_MONTH = _Field("month", "1 to 12, or jan to dec", "months", range(1, 13), MONTHS)
_WEEKDAY = _Field("day of week", "0 to 7, or sun to sat", "days", range(7), WEEKDAYS)
_FIELDS = (_MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY)

#: An ``H`` (hashed value) in the day-of-month field is chosen from these days, so that no month is skipped.
_DAYS_IN_EVERY_MONTH = range(1, 29)

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_LONG_NAME = re.compile("|".join(MONTHS + WEEKDAYS).lower())
_SHORT_NAME = "|".join(word[:3] for word in MONTHS + WEEKDAYS).lower()
_RANGE = re.compile(r"(?P<first>\w+)-(?P<last>\w+)(?:/(?P<step>0*[1-9]\d*))?", re.ASCII)
_HASHED_TERM = re.compile(r"h(?:\((?P<first>\w+)-(?P<last>\w+)\))?(?:/(?P<step>0*[1-9]\d*))?", re.ASCII)


def normalize_crontab(typed: str, name: str | None) -> str:
    """Return a crontab line as five fields without ``H`` or wrapping ranges. Raises InvalidSchedule.

    Each ``H`` is replaced with a value derived from ``name``, the schedule's name.
    """
    plain = []
    for position, (field, text) in enumerate(zip(_FIELDS, _split_fields(typed), strict=True)):
        plain.append(",".join(_expand_hash_or_wrapping_range(term, field, name) for term in text.split(",")))
        if not _has_occurrence(["*"] * position + [plain[position]] + ["*"] * (4 - position)):
            raise InvalidSchedule(
                f"The {field.name} in {typed!r} is {text!r}, and must be {field.allowed}. You can also write "
                "*, a list (1,3), a range (1-5), a step (*/2), H or H(1-5)."
            )
        # Reject a step that is larger than its field, such as "*/90" for minutes. In a plain day, month or
        # weekday field it must parse, because stored rules may have it. ``refusals.py`` refuses new ones.
        if field in (_MINUTE, _HOUR) or plain[position] != text:
            for problem in _describe_oversized_step(text, field):
                raise InvalidSchedule(" ".join(problem))
    if not _has_occurrence(plain):
        raise InvalidSchedule(f"There is no such date: {typed!r}. For the last day of a month write L.")
    if len(line := " ".join(plain)) > RULE_LENGTH:
        raise InvalidSchedule(
            f"A time may have {RULE_LENGTH} characters, and written out this has {len(line):,}. Shorten it."
        )
    return line


def find_oversized_steps(fields: str) -> Iterator[tuple[str, str]]:
    """Yield a description and advice for each step that is larger than its field's range."""
    for field, text in zip(_FIELDS, fields.split(), strict=True):
        yield from _describe_oversized_step(text, field)


def to_cronsim(fields: str) -> CronSim:
    """Return the cronsim library's parsed form of five normalized crontab fields."""
    return CronSim(fields, datetime(2000, 1, 1))


def _has_occurrence(fields: list[str]) -> bool:
    try:
        return next(to_cronsim(" ".join(fields)), None) is not None
    except CronSimError:
        return False


def _describe_oversized_step(text: str, field: _Field) -> Iterator[tuple[str, str]]:
    # A step larger than its field is misleading: "*/90" looks like every 90 minutes, but fires every hour.
    step, most = max(map(int, re.findall(r"/(\d+)", text)), default=1), len(field.values)
    if step > most:
        interval, typed = f"timedelta({field.unit}={step})", f"every {step} {field.unit}"
        yield (
            f"The {field.name} {text!r} does not mean every {step} {field.unit}: a step starts again with "
            f"each round of its field, so it can be {most} at most.",
            "Name the months, and let the job skip the years in between."
            if field is _MONTH
            else f"An interval, which counts in UTC, is {interval} in code, or {typed!r} in the admin.",
        )


def _split_fields(typed: str) -> list[str]:
    """Split a crontab line into exactly five fields. Raises InvalidSchedule.

    A line with six fields is rejected, because cronsim would silently read the first field as seconds.
    """
    if len(typed) > RULE_LENGTH:
        raise InvalidSchedule(f"A time may have {RULE_LENGTH} characters, got {len(typed):,}. Use ranges.")
    words = re.sub(r"\s*,\s*", ",", clean_input(typed)).split()
    text = " ".join(words).lower()
    if time := re.fullmatch(r"([01]?\d|2[0-3])[:.]([0-5]\d)", text):
        raise InvalidSchedule(f"Write {typed!r} as minute and hour: {int(time[2])} {int(time[1])} * * *")
    if text.startswith("@") and words[0].lower() not in _SHORTHANDS:
        raise InvalidSchedule(f"There is no shorthand {typed!r}. There are: {', '.join(_SHORTHANDS)}.")
    _reject_zone_or_command(typed, words)
    fields = _abbreviate_names(_SHORTHANDS.get(text, text)).split()
    if len(fields) != len(_FIELDS):
        advice = "For 7:00 every day write 0 7 * * *"
        if text.startswith("every"):
            advice = "For an interval give a timedelta."
        elif len(fields) > len(_FIELDS):
            advice = "Leave out seconds at the start and a year at the end, and write * for ?."
        raise InvalidSchedule(
            f"A time needs 5 fields, and {typed!r} has {len(fields)}. "
            f"They are: {', '.join(field.name for field in _FIELDS)}. {advice}"
        )
    # Write a range that ends on Sunday with 7 ("sat-sun" becomes "sat-7"), to match the rules already stored.
    fields[4] = re.sub(r"(?<!sun)(?<!0)-sun", "-7", fields[4])
    return fields


def _abbreviate_names(text: str) -> str:
    return _LONG_NAME.sub(lambda name: name[0][:3], text.lower())


def _looks_like_field(word: str) -> bool:
    return not word.startswith("#") and bool(
        re.fullmatch(rf"(?:[\d*?,/#()hlw-]|{_SHORT_NAME})+", _abbreviate_names(word))
    )


def _reject_zone_or_command(typed: str, words: list[str]) -> None:
    """Raise InvalidSchedule if a zone or a command was pasted together with the time."""
    if not words:
        return
    if setting := re.fullmatch(r"(?:CRON_)?TZ=(.*)", words[0], re.IGNORECASE):
        time, zone = words[1:], setting[1]
    else:
        shorthand = words[0].startswith("@")
        time = words[:1] if shorthand else list(takewhile(_looks_like_field, words))
        rest = words[len(time) :]
        if not rest or not (shorthand or len(time) == len(_FIELDS)):
            return
        zone = " ".join(rest).strip("()[]")
        if zone.lower() not in map(str.lower, zone_names()):
            raise InvalidSchedule(
                f"{typed!r} goes on after its time with {' '.join(rest)!r}. A schedule runs a job, and "
                f"takes no command, user or comment. Write only {' '.join(time)}"
            )
    raise InvalidSchedule(
        f"{typed!r} includes a time zone. Give {zone!r} as the zone (tz), and as the time only "
        f"{' '.join(time) or 'five fields.'}"
    )


def _expand_hash_or_wrapping_range(term: str, field: _Field, name: str | None) -> str:
    """Rewrite a hashed term (``H``) or a wrapping range (``22-2``) in standard crontab syntax.

    Any other term is returned unchanged, even an invalid one.
    """
    if not (found := _HASHED_TERM.fullmatch(term) or _RANGE.fullmatch(term)):
        return term
    step, values = int(found["step"] or 1), list(_DAYS_IN_EVERY_MONTH if field is _DAY else field.values)
    if found["first"]:
        first, last = _parse_field_value(found["first"], field), _parse_field_value(found["last"], field)
        if first is None or last is None or (found.re is _RANGE and first <= last):
            return term
        values = _values_in_range(first, last, field)
    if found.re is _RANGE:
        return _format_as_ranges(values[::step], step, field)
    if field is _DAY and max(values) not in _DAYS_IN_EVERY_MONTH:
        raise InvalidSchedule(f"In {term.upper()!r}, keep to the days 1 to 28, which every month has.")
    if len(values) < step <= len(field.values):
        raise InvalidSchedule(f"The step in {term.upper()!r} can be {len(values)} at most, like its range.")
    if found["step"]:
        return _format_as_ranges(
            values[_hash_schedule_name(name, field) % min(step, len(values)) :: step], step, field
        )
    return _format_as_ranges([values[_hash_schedule_name(name, field) % len(values)]], step, field)


def _parse_field_value(text: str, field: _Field) -> int | None:
    numbers = {word[:3].lower(): value for value, word in zip(field.values, field.words, strict=False)}
    number = int(text) if text.isdigit() else numbers.get(text)
    return number if number in field.values or (field is _WEEKDAY and number == 7) else None


def _values_in_range(first: int, last: int, field: _Field) -> list[int]:
    """Return the values of a range, which may wrap around the field's end. Sunday is always 0, never 7."""
    size, lowest = len(field.values), field.values[0]
    numbers = range(first, last + 1 if first <= last else last + size + 1)
    return list(dict.fromkeys((number - lowest) % size + lowest for number in numbers))


def _hash_schedule_name(name: str | None, field: _Field) -> int:
    """Hash a schedule's name, to choose the value of an ``H`` in a crontab field.

    Never change this hash: every user's schedules with an ``H`` would fire at different times.
    """
    if name is None:
        raise InvalidSchedule("H stands for a value that follows from the schedule's name. Give name= too.")
    return int.from_bytes(sha256(f"{field.name}:{name}".encode(errors="replace")).digest()[:8])


def _format_as_ranges(values: list[int], step: int, field: _Field) -> str:
    """Format evenly spaced values as one crontab range, or as two if they wrap around the field's end."""
    terms = []
    for run in (
        [each for each in values if each >= values[0]],
        [each for each in values if each < values[0]],
    ):
        words = [field.words[field.values.index(n)][:3].lower() if field.words else str(n) for n in run]
        if len(words) > 1:
            terms.append(f"{words[0]}-{words[-1]}" + (f"/{step}" if step > 1 else ""))
        else:
            terms += words
    return ",".join(terms)
