"""Converts instants: inside the package they are aware and in UTC, users see them as Django does."""

import zoneinfo
from datetime import UTC, datetime

from django.conf import settings
from django.utils import timezone


def to_project_datetime(value: datetime) -> datetime:
    """Return an aware instant as users see it: aware in UTC under USE_TZ, else naive local time."""
    if settings.USE_TZ:
        return value
    return timezone.make_naive(value, zoneinfo.ZoneInfo(settings.TIME_ZONE))


def to_utc(value: datetime) -> datetime:
    """Return any datetime as an aware one in UTC; a naive one is local time."""
    if value.tzinfo is UTC:
        return value
    if timezone.is_naive(value):
        value = timezone.make_aware(value, zoneinfo.ZoneInfo(settings.TIME_ZONE))
    return value.astimezone(UTC)
