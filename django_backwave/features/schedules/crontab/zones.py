"""Finds a time zone by its name. For a wrong name, it suggests only zones with the time that was meant."""

import re
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from django_backwave.core.bounds import RULE_LENGTH
from django_backwave.core.user_input import cleaned
from django_backwave.exceptions import InvalidSchedule

_NAME_A_CITY = "Name a large city that has your time, in the form Region/City."

#: The other first parts, as in US/Pacific and Etc/GMT+8, are not followed by a city.
_REGIONS = ("africa", "america", "antarctica", "asia", "atlantic", "australia", "europe", "indian", "pacific")

#: Names that are no zones, and have one meaning. IST, CST, BST and PST have several.
_MEANT = {
    "cest": "Europe/Berlin",
    "edt": "America/New_York",
    "mdt": "America/Denver",
    "pdt": "America/Los_Angeles",
    "jst": "Asia/Tokyo",
    "beijing": "Asia/Shanghai",
    **dict.fromkeys(["mumbai", "delhi", "newdelhi", "bangalore", "bengaluru"], "Asia/Kolkata"),
}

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
    advice = _advice(name.lower()) if zones else "This system has none: pip install tzdata."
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


def _advice(name: str) -> str:
    if offset := re.fullmatch(r"(?:gmt|utc)?_?([+-])0?(\d\d?)(?::?00)?", name):
        if not int(offset[2]):
            return "Did you mean 'UTC'?"
        fixed = f"Etc/GMT{'-' if offset[1] == '+' else '+'}{int(offset[2])}"
        if fixed in zone_names():
            return (
                f"{_NAME_A_CITY} For UTC{offset[1]}{int(offset[2])} all year there is also {fixed!r}, "
                "whose sign is reversed."
            )
    meant = _meant(name)
    return f"Did you mean {' or '.join(map(repr, meant))}?" if meant else _NAME_A_CITY


def _meant(name: str) -> list[str]:
    """Return the zones of the same city. One that is merely spelt alike can be anywhere: Mumbai, Dubai."""
    region, city = _region_and_city(name)
    regions = get_close_matches(region, _REGIONS, n=1, cutoff=0.8) if region else _REGIONS
    cities = [(_region_and_city(zone)[1], zone) for zone in zone_names()] + list(_MEANT.items())
    cities = [(each, zone) for each, zone in cities if _region_and_city(zone)[0] in regions]
    same = [zone for each, zone in cities if each == city]
    # Without a region, a slip could lead to any place in the world.
    return same or [zone for each, zone in cities if region and _is_slip(city, each)]


def _region_and_city(name: str) -> tuple[str, str]:
    *regions, city = name.lower().split("/")
    return regions[0] if regions else "", re.sub(r"[_-]", "", city)


def _is_slip(typed: str, city: str) -> bool:
    """Whether a letter is missing or doubled, or two are swapped.

    A wrong letter doesn't count, because it may give another city: Ajman, Amman.
    """
    slips = set()
    for at, letter in enumerate(city):
        start, rest = city[:at], city[at + 1 :]
        slips |= {start + rest, start + 2 * letter + rest, start + rest[:1] + letter + rest[1:]}
    return len(city) > 4 and typed in slips
