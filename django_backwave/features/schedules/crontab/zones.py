"""Finds a time zone by name.

The error for an unknown name suggests no similar name, because that zone might be on another continent.
"""

from contextlib import suppress
from datetime import datetime
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from django_backwave.core.bounds import RULE_LENGTH
from django_backwave.core.text.user_input import clean_input
from django_backwave.exceptions import InvalidSchedule

_ZONE_NAME_ADVICE = "Name a large city that has your time, in the form Region/City, such as Europe/Berlin."


def find_zone(tz: object) -> ZoneInfo:
    """Return a time zone by its name, in any letter case. Raises InvalidSchedule."""
    name = clean_input(str(tz)[:RULE_LENGTH]).replace(" ", "_")
    with suppress(KeyError, ValueError, OSError):
        return ZoneInfo(name)
    zones = {each.lower(): each for each in zone_names()}
    if name.lower() in zones:
        return ZoneInfo(zones[name.lower()])
    advice = _ZONE_NAME_ADVICE if zones else "This system has none: pip install tzdata."
    raise InvalidSchedule(f"There is no time zone {tz!r:.80}. {advice}")


def named_zone_of(value: object) -> str | None:
    """Return the name of a datetime's zone. None for UTC and fixed offsets, which only give an instant."""
    zone = value.tzinfo if isinstance(value, datetime) else None
    if zone is None or zone.utcoffset(None) is not None:  # only UTC and fixed offsets need no date
        return None
    return getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo, or pytz


@cache
def zone_names() -> list[str]:
    """Return the names of all time zones."""
    return sorted(available_timezones() - {"localtime"})
