"""Converts between the package's datetimes, which are aware and in UTC, and those that follow ``USE_TZ``."""

import zoneinfo
from datetime import UTC, datetime

from django.conf import settings
from django.utils import timezone


def to_project_datetime(value: datetime) -> datetime:
    """Convert an aware UTC datetime for users: unchanged with ``USE_TZ``, and naive local time without it."""
    if settings.USE_TZ:
        return value
    return timezone.make_naive(value, zoneinfo.ZoneInfo(settings.TIME_ZONE))


def to_utc(value: datetime) -> datetime:
    """Convert a datetime to an aware one in UTC. A naive one is taken to be in ``settings.TIME_ZONE``."""
    if value.tzinfo is UTC:
        return value
    if timezone.is_naive(value):
        value = timezone.make_aware(value, zoneinfo.ZoneInfo(settings.TIME_ZONE))
    return value.astimezone(UTC)
