"""Finds a time zone by its name. It suggests none, because one that is spelt alike can be anywhere."""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from django_backwave.core.bounds import RULE_LENGTH
from django_backwave.core.user_input import cleaned
from django_backwave.exceptions import InvalidSchedule

_NAME_A_CITY = "Name a large city that has your time, in the form Region/City, such as Europe/Berlin."

#: The abbreviations that are zones without summer time, and what to write instead.
_FIXED = {
    "EST": "'America/New_York' to follow summer time, or 'America/Panama' not to",
    "MST": "'America/Denver' to follow summer time, or 'America/Phoenix' not to",
    "HST": "'America/Adak' to follow summer time, or 'Pacific/Honolulu' not to",
}


def zone_of(tz: object) -> ZoneInfo:
    """Return a time zone by its name, in any letter case. Raises InvalidSchedule."""
    name = cleaned(str(tz)[:RULE_LENGTH]).replace(" ", "_")
    with suppress(KeyError, ValueError, OSError):
        return ZoneInfo(name)
    zones = {each.lower(): each for each in zone_names()}
    if name.lower() in zones:
        return ZoneInfo(zones[name.lower()])
    advice = _NAME_A_CITY if zones else "This system has none: pip install tzdata."
    raise InvalidSchedule(f"There is no time zone {tz!r:.80}. {advice}")


@cache
def zone_names() -> list[str]:
    """Return the names of all time zones."""
    return sorted(available_timezones() - {"localtime"})


def pitfalls(key: str) -> Iterator[tuple[str, str]]:
    """Yield a sentence and advice if a zone is not what its name suggests."""
    name = key.removeprefix("posix/").removeprefix("right/")
    if name in ("localtime", "posixrules"):
        yield f"The time zone {key!r} is each host's own setting, so workers can disagree.", _NAME_A_CITY
    elif name in _FIXED:
        yield f"The time zone {key!r} has no summer time.", f"Write {_FIXED[name]}."
    elif offset := re.fullmatch(r"Etc/GMT([+-])([1-9]\d?)", name):
        real = f"UTC{'-' if offset[1] == '+' else '+'}{offset[2]}"
        yield f"The time zone {key!r} is {real}: the sign in its name is reversed.", _NAME_A_CITY
