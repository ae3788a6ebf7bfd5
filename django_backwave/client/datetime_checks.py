"""Validates the datetimes that callers give, and converts them to UTC, before any SQL."""

from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from django_backwave.base.timestamps import to_utc
from django_backwave.client.payload import (
    shown,
)
from django_backwave.core.bounds import (
    LONGEST,
)
from django_backwave.core.policy import duration
from django_backwave.exceptions import InvalidJob, InvalidStep


def end_of_wait(length: Any, now: datetime, what: str) -> datetime:
    """Return when a sleep or a receive ends, in UTC; raise InvalidStep if ``length`` doesn't say."""
    if isinstance(length, datetime):
        try:
            return checked_instant(length, what)
        except ValueError as error:
            raise InvalidStep(f"{error} Start from django.utils.timezone.now().") from None
    if (seconds := duration(length, least=-LONGEST, below=LONGEST)) is None:
        raise InvalidStep(
            f"{what} must be less than {LONGEST:,} seconds, a timedelta or a datetime, got {shown(length)}. "
            "For example: timedelta(days=7)."
        )
    return now + timedelta(seconds=seconds)


def instant_of(run_after: datetime | None, where: str) -> datetime | None:
    """Return a run_after as an aware instant in UTC.

    Under USE_TZ=False it must be naive, in TIME_ZONE. (That it must be aware otherwise is Django's
    own rule for tasks, and checked there.) Raises InvalidJob.
    """
    return None if run_after is None else _in_utc(run_after, f"run_after of {where}")


def expiry_of(
    expires: datetime | float | None, run_after: datetime | None, where: str
) -> datetime | float | None:
    """Return an instant of expiry in UTC, and seconds from the enqueue on as they are.

    Raises InvalidJob if a job would expire before it is due; of seconds ``store.enqueue`` finds that out.
    """
    if not isinstance(expires, datetime):
        return expires
    at = _in_utc(expires, f"expires of {where}")
    if run_after is not None and at <= run_after:
        raise InvalidJob(
            f"expires of {where} must be later than run_after, or the job never runs; got {shown(expires)}."
        )
    return at


def check_run_after(run_after: Any, where: str) -> None:
    """Raise InvalidJob if a run_after is neither None nor a datetime."""
    if run_after is not None and not isinstance(run_after, datetime):
        raise InvalidJob(
            f"run_after of {where} must be a datetime, got {shown(run_after)}. For a delay, give @job a "
            "timedelta, or add one to django.utils.timezone.now()."
        )


def check_expires(value: datetime, what: str) -> datetime:
    """Return a datetime that says when a job expires; raise InvalidJob for one that says no instant."""
    if settings.USE_TZ and timezone.is_naive(value):
        raise InvalidJob(
            f"{what} must be an aware datetime, because USE_TZ is True; got {shown(value)}. "
            "Start from django.utils.timezone.now(), or give seconds or a timedelta."
        )
    _in_utc(value, what)
    return value


def checked_instant(value: object, what: str) -> datetime:
    """Return a datetime as an aware one in UTC. Raises TypeError or ValueError."""
    if not isinstance(value, datetime):
        raise TypeError(f"{what} must be a datetime, got {shown(value)}.")
    if settings.USE_TZ and timezone.is_naive(value):
        raise ValueError(f"{what} must be an aware datetime, because USE_TZ is True; got {shown(value)}.")
    try:
        return to_utc(value)
    except (OverflowError, ValueError):
        raise ValueError(f"{what} must be a datetime that exists in UTC, got {shown(value)}.") from None


def _in_utc(value: datetime, what: str) -> datetime:
    if not settings.USE_TZ and timezone.is_aware(value):
        raise InvalidJob(
            f"{what} must be a naive datetime in TIME_ZONE, because USE_TZ is False; "
            f"got {shown(value)}. Convert it with django.utils.timezone.make_naive()."
        )
    try:
        return to_utc(value)
    except (OverflowError, ValueError):
        raise InvalidJob(
            f"{what} must be a datetime that exists in UTC, between the years 1 and 9999; got {shown(value)}."
        ) from None
