"""Reads how long another service wants to be left alone."""

import math
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime

from django_backwave.core.policy import SHORTEST_DELAY, delay_seconds

#: Seconds where a header says nothing, and the most that one is believed.
USUAL, LONGEST = 60.0, 24 * 3600.0

#: Numbers from this one on are Unix times: as a delay it would be 31 years.
_UNIX_TIME = 10**9

type RetryAfter = float | timedelta | datetime | str | bytes | None


def read_retry_after(given: RetryAfter) -> tuple[float, datetime | None]:
    """Return seconds, and the instant that replaces them if one was given. No header raises an error."""
    if given is None:
        return USUAL, None
    if isinstance(given, datetime):
        return USUAL, given if given.tzinfo else given.astimezone()  # Django makes TIME_ZONE the local zone
    if isinstance(given, int | float) and (until := _as_unix_time(given)):
        return USUAL, until
    if not isinstance(given, str | bytes):
        seconds = given.total_seconds() if isinstance(given, timedelta) else given
        is_short = type(seconds) in (int, float) and seconds < SHORTEST_DELAY
        return SHORTEST_DELAY if is_short else delay_seconds("SlowDown", seconds), None
    text = (given.decode("latin-1") if isinstance(given, bytes) else given).strip()[:100]
    with suppress(ValueError):
        if not math.isnan(float(text)):
            return bounded(float(text)), _as_unix_time(float(text))
    for parse in (parsedate_to_datetime, datetime.fromisoformat):
        with suppress(ValueError, OverflowError, IndexError):
            until = parse(text)
            return USUAL, until.replace(tzinfo=until.tzinfo or UTC)
    return USUAL, None


def _as_unix_time(number: float) -> datetime | None:
    """Return the instant of a Unix time in seconds or milliseconds, as in X-RateLimit-Reset."""
    for unit in (1, 1000):
        if _UNIX_TIME * unit <= number < 10 * _UNIX_TIME * unit:
            return datetime.fromtimestamp(number / unit, UTC)
    return None


def bounded(seconds: float) -> float:
    """Return a header's seconds within the bounds."""
    return min(max(seconds, SHORTEST_DELAY), LONGEST)
