"""Finds a time zone by its name, and the name of a start's zone.

The error for an unknown name suggests no similar name, because that zone might be on another continent.
"""

import math
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from itertools import count
from zoneinfo import ZoneInfo, available_timezones

from django_backwave.core.bounds import RULE_LENGTH
from django_backwave.core.text.user_input import clean_input
from django_backwave.exceptions import InvalidSchedule

_ZONE_NAME_ADVICE = "Name a large city that has your time, in the form Region/City, such as Europe/Berlin."

#: The rules of dateutil 2 end during that year.
_END_OF_CHECK = datetime(2037, 1, 1, tzinfo=UTC)


def find_zone(tz: object) -> ZoneInfo:
    """Return a time zone by its name, in any letter case. Raises InvalidSchedule."""
    key = getattr(tz, "key", None) if isinstance(tz, tzinfo) else None
    name = clean_input(str(key or tz)[:RULE_LENGTH]).replace(" ", "_")
    with suppress(KeyError, ValueError, OSError):
        return ZoneInfo(name)
    zones = {each.lower(): each for each in zone_names()}
    if name.lower() in zones:
        return ZoneInfo(zones[name.lower()])
    advice = _ZONE_NAME_ADVICE if zones else "This system has none: pip install tzdata."
    raise InvalidSchedule(f"There is no time zone {tz!r:.80}. {advice}")


def named_zone_of(value: object) -> str | None:
    """Return the name of a datetime's zone. None for UTC and fixed offsets, which only give an instant."""
    zone = _changing_zone_of(value)
    return getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo and dateutil 4, or pytz


def _changing_zone_of(value: object) -> tzinfo | None:
    """Return a datetime's zone if its offset depends on the date, unlike UTC's or a fixed one."""
    zone = value.tzinfo if isinstance(value, datetime) else None
    return zone if zone is not None and zone.utcoffset(None) is None else None


def check_time_of_day_stays(
    start: datetime, interval: timedelta, end: datetime | None, zone: ZoneInfo, now: datetime | None
) -> None:
    """Raise InvalidSchedule if an interval that counts in ``zone`` would leave its start's time of day.

    This is for a start whose zone has rules but no name to store, as those of dateutil 2 have.
    """
    start_zone = _changing_zone_of(start)
    if start_zone is None or interval % timedelta(days=1):
        return
    if start.tzname() == "UTC":  # dateutil 2 reads even this from a file, but it only gives an instant
        return
    utc_start = start.astimezone(UTC)
    counted_start, meant_start = utc_start.astimezone(zone), utc_start.astimezone(start_zone)
    until = min(end or _END_OF_CHECK, _END_OF_CHECK)
    # Every occurrence is compared, because two zones may change their clocks only an hour apart.
    for number in count(max(1, math.ceil(((now or utc_start) - utc_start) / interval))):
        at = (counted_start + number * interval).astimezone(UTC)  # in a zone, Python adds wall-clock time
        if at > until:
            return
        meant = meant_start + number * interval
        if at.astimezone(start_zone).time() != meant.time() and not _is_skipped_by_clock_change(meant):
            raise InvalidSchedule(
                f"The start {start} is in a time zone without a name, so its days would count in {zone.key}, "
                f"and {start:%H:%M} would have moved by {at:%Y-%m-%d}. "
                'Pass tz with the name of the zone that you mean, such as tz="Europe/Berlin".'
            )


def _is_skipped_by_clock_change(local: datetime) -> bool:
    return local.astimezone(UTC).astimezone(local.tzinfo).time() != local.time()


@cache
def zone_names() -> list[str]:
    """Return the names of all time zones."""
    return sorted(available_timezones() - {"localtime"})
