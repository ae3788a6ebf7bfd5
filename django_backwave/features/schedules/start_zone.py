"""Warns of an interval whose ``start`` names a time zone that the occurrences won't follow.

An aware ``start`` only gives the first instant. Whole days then keep their time of day in ``tz``.
"""

from collections.abc import Iterator
from datetime import date, datetime, timedelta

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections
from django.utils import timezone

from django_backwave import mistakes
from django_backwave.features.schedules.crontab import parse_rule
from django_backwave.features.schedules.decide import MICROSECOND, ScheduleRule
from django_backwave.features.schedules.schedule import Schedule

_DAY = timedelta(days=1)
_YEAR = timedelta(days=366)


def check_start_zone(schedule: Schedule, when: str | timedelta, tz: object, start: date | None) -> None:
    """Warn if ``tz`` was left out, and occurrences will leave the start's time of day within a year."""
    if tz is not None or not isinstance(when, timedelta) or when % _DAY or not isinstance(start, datetime):
        return
    if (zone_name := _chosen_zone_name(start)) is None or not apps.apps_ready:
        return
    for at in _occurrences_of_next_year(schedule.rule, start):
        local = at.astimezone(start.tzinfo)
        if local.time() != start.time().replace(microsecond=0) and not _occurs_in_zone(at, when, start):
            mistakes.warn(
                "start_in_other_zone",
                schedule.task.job_name,
                f"The schedule {schedule.name!r} starts at {start:%H:%M} in {zone_name}, but counts its days "
                f"in TIME_ZONE, {settings.TIME_ZONE}, so on {local:%Y-%m-%d} it comes due at {local:%H:%M} "
                f"there. Pass tz={zone_name!r} to keep the time of day, or tz={settings.TIME_ZONE!r}.",
                about=zone_name,
            )
            return


def _chosen_zone_name(start: datetime) -> str | None:
    """Return the name of the start's zone, unless the start may be a mere instant or is in ``TIME_ZONE``."""
    zone = start.tzinfo
    if zone is None or zone.utcoffset(None) is not None:  # only UTC and fixed offsets need no date
        return None
    name: str | None = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo, or pytz
    # A model's field is in the zone of its database, or in the active zone if a form has just filled it.
    database_zones = (each.get("TIME_ZONE") for each in connections.settings.values())
    field_zones = (timezone.get_current_timezone_name(), *database_zones)
    return None if name in (settings.TIME_ZONE, *field_zones) else name


def _occurrences_of_next_year(rule: ScheduleRule, start: datetime) -> Iterator[datetime]:
    from django_backwave.store.database import clock  # this module may load before the models

    at = max(clock.read_host_clock(DEFAULT_DB_ALIAS), start)
    horizon = at + _YEAR
    while (at := rule.after(at)) <= horizon:
        yield at


def _occurs_in_zone(at: datetime, interval: timedelta, start: datetime) -> bool:
    """Whether the start's own zone would give this occurrence too, as when its clocks skip that time."""
    return parse_rule(interval, start.tzinfo, start=start).after(at - MICROSECOND) == at
