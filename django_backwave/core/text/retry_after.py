"""Parses how long another service asks us to wait, as in a ``Retry-After`` header."""

import math
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import NamedTuple

from django_backwave.core.policy import SHORTEST_DELAY, delay_seconds
from django_backwave.core.real_numbers import to_plain_number

#: The wait if a header is missing or can't be parsed.
DEFAULT_WAIT_SECONDS = 60.0

#: A longer wait in a header is cut to this.
MAX_WAIT_SECONDS = 24 * 3600.0

#: Numbers this large are Unix times: as a delay in seconds, this would be 31 years.
_MIN_UNIX_TIME = 10**9

#: A number of seconds above this is implausible, because services reset their quotas at least monthly. Such a
#: number is probably in milliseconds, so the wait is cut to ``MAX_WAIT_SECONDS``.
_MONTH = 31 * MAX_WAIT_SECONDS

_UNITS = {
    **dict.fromkeys(("d", "day", "days"), MAX_WAIT_SECONDS),
    **dict.fromkeys(("h", "hr", "hour", "hours"), 3600.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    "ms": 1e-3,
    **dict.fromkeys(("us", "\N{MICRO SIGN}s"), 1e-6),
    "ns": 1e-9,
}
_AMOUNT = re.compile(r"(\d+(?:\.\d+)?) ?([^\W\d_]+) ?", re.IGNORECASE)

type RetryAfter = float | timedelta | datetime | str | bytes | None


class Wait(NamedTuple):
    """A wait in seconds, or until a timestamp. If ``until`` is set, it takes precedence."""

    seconds: float = DEFAULT_WAIT_SECONDS
    until: datetime | None = None


def read_retry_after(given: RetryAfter) -> Wait:
    """Return how long to wait. A malformed header never raises. A datetime must be aware."""
    if given is None:
        return Wait()
    if isinstance(given, datetime):
        return Wait(until=given)
    if isinstance(given, str | bytes):
        return _parse_header((given.decode("latin-1") if isinstance(given, bytes) else given).strip()[:100])
    given = to_plain_number(given)
    if isinstance(given, int | float) and (until := _as_unix_time(given)):
        return Wait(until=until)
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if type(seconds) in (int, float) and seconds < SHORTEST_DELAY:
        return Wait(SHORTEST_DELAY)
    if isinstance(given, int | float) and _MONTH < given < _MIN_UNIX_TIME:
        return Wait(MAX_WAIT_SECONDS)
    return Wait(delay_seconds("SlowDown", seconds))


def _parse_header(text: str) -> Wait:
    with suppress(ValueError):
        if not math.isnan(float(text)):
            return Wait(clamp_wait(float(text)), _as_unix_time(float(text)))
    if (seconds := _parse_with_units(text)) is not None:
        return Wait(clamp_wait(seconds))
    for parse in (parsedate_to_datetime, datetime.fromisoformat):
        with suppress(ValueError, OverflowError, IndexError):
            until = parse(text)
            return Wait(until=until.replace(tzinfo=until.tzinfo or UTC))
    return Wait()


def _parse_with_units(text: str) -> float | None:
    """Return the seconds in a string such as ``6m0s``, ``250ms`` or ``2 minutes``."""
    amounts = [(float(number), _UNITS.get(unit.lower())) for number, unit in _AMOUNT.findall(text)]
    if not amounts or _AMOUNT.sub("", text) or not all(unit for _, unit in amounts):
        return None
    return sum(number * (unit or 0.0) for number, unit in amounts)


def _as_unix_time(number: float) -> datetime | None:
    """Convert a Unix time in seconds or milliseconds, as in X-RateLimit-Reset. None for other numbers."""
    for unit in (1, 1000):
        if _MIN_UNIX_TIME * unit <= number < 10 * _MIN_UNIX_TIME * unit:
            return datetime.fromtimestamp(number / unit, UTC)
    return None


def clamp_wait(seconds: float) -> float:
    """Clamp a header's seconds to the shortest and the longest allowed wait."""
    return min(max(seconds, SHORTEST_DELAY), MAX_WAIT_SECONDS)
