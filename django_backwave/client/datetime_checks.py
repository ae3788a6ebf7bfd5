"""Validates the datetimes that callers give, and converts them to UTC, before any SQL."""

from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from django_backwave.base.reprs import short_repr
from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import (
    MAX_SECONDS,
)
from django_backwave.core.policy import seconds_in_range
from django_backwave.exceptions import InvalidJob, InvalidStep


def step_wait_deadline(length: Any, now: datetime, what: str) -> datetime:
    """Return when a ``context.sleep()`` or ``context.receive()`` ends, in UTC. Raises InvalidStep.

    ``length`` is a datetime, or a duration that counts from ``now``.
    """
    if isinstance(length, datetime):
        try:
            return check_datetime(length, what)
        except ValueError as error:
            raise InvalidStep(f"{error} Start from django.utils.timezone.now().") from None
    if (seconds := seconds_in_range(length, least=-MAX_SECONDS, below=MAX_SECONDS)) is None:
        raise InvalidStep(
            f"{what} must be less than {MAX_SECONDS:,} seconds, a timedelta or a datetime, "
            f"got {short_repr(length)}. For example: timedelta(days=7)."
        )
    return now + timedelta(seconds=seconds)


def run_after_in_utc(run_after: datetime | None, where: str) -> datetime | None:
    """Convert ``run_after`` to an aware datetime in UTC. Raises InvalidJob.

    With USE_TZ=False it must be naive, in TIME_ZONE. With USE_TZ=True it must be aware, which Django's own
    task validation checks.
    """
    return None if run_after is None else _to_utc_or_raise(run_after, f"run_after of {where}")


def normalize_expiry(
    expires: datetime | float | None, run_after: datetime | None, where: str
) -> datetime | float | None:
    """Convert ``expires`` to UTC if it is a datetime. A number of seconds is returned unchanged.

    Raises InvalidJob if that datetime is not later than ``run_after``. For a number of seconds, the same
    check is made later, in ``store.enqueue``.
    """
    if not isinstance(expires, datetime):
        return expires
    at = _to_utc_or_raise(expires, f"expires of {where}")
    if run_after is not None and at <= run_after:
        raise InvalidJob(
            f"expires of {where} must be later than run_after, or the job never runs; "
            f"got {short_repr(expires)}."
        )
    return at


def check_run_after(run_after: Any, where: str) -> None:
    """Raise InvalidJob if a run_after is neither None nor a datetime."""
    if run_after is not None and not isinstance(run_after, datetime):
        raise InvalidJob(
            f"run_after of {where} must be a datetime, got {short_repr(run_after)}. For a delay, write "
            "using(run_after=timezone.now() + timedelta(seconds=60))."
        )


def check_expires(value: datetime, what: str) -> datetime:
    """Validate a datetime given as ``expires``, and return it unchanged. Raises InvalidJob."""
    if settings.USE_TZ and timezone.is_naive(value):
        raise InvalidJob(
            f"{what} must be an aware datetime, because USE_TZ is True; got {short_repr(value)}. "
            "Start from django.utils.timezone.now(), or give seconds or a timedelta."
        )
    _to_utc_or_raise(value, what)
    return value


def check_datetime(value: object, what: str) -> datetime:
    """Validate a datetime, and convert it to an aware datetime in UTC. Raises TypeError or ValueError."""
    if not isinstance(value, datetime):
        raise TypeError(f"{what} must be a datetime, got {short_repr(value)}.")
    if settings.USE_TZ and timezone.is_naive(value):
        raise ValueError(
            f"{what} must be an aware datetime, because USE_TZ is True; got {short_repr(value)}."
        )
    try:
        return to_utc(value)
    except OverflowError, ValueError:
        raise ValueError(f"{what} must be a datetime that exists in UTC, got {short_repr(value)}.") from None


def _to_utc_or_raise(value: datetime, what: str) -> datetime:
    if not settings.USE_TZ and timezone.is_aware(value):
        raise InvalidJob(
            f"{what} must be a naive datetime in TIME_ZONE, because USE_TZ is False; "
            f"got {short_repr(value)}. Convert it with django.utils.timezone.make_naive()."
        )
    try:
        return to_utc(value)
    except OverflowError, ValueError:
        raise InvalidJob(
            f"{what} must be a datetime that exists in UTC, between the years 1 and 9999; "
            f"got {short_repr(value)}."
        ) from None
