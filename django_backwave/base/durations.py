"""Computes durations, and formats them for display."""

from datetime import datetime, timedelta

from django.utils.translation import gettext as _
from django.utils.translation import gettext_noop

from django_backwave.base.timestamps import to_utc

NO_VALUE = "\N{EN DASH}"


#: Longer durations are capped to this value. A row that was edited by hand may hold more, or NaN.
MAX_SHOWN_SECONDS = 1e12


def seconds_between(start: datetime, end: datetime) -> float:
    """Return the seconds from ``start`` to ``end``. Each may be aware or naive, as read from a row."""
    return (to_utc(end) - to_utc(start)).total_seconds()


def format_duration(seconds: float | None) -> str:
    """Format a duration with its two largest units, such as "2 h 5 min"."""
    if seconds is None:
        return NO_VALUE
    seconds = max(0.0, min(MAX_SHOWN_SECONDS, seconds))
    if seconds < 1:
        return (
            _("%(count)d ms") % {"count": round(seconds * 1000)}
            if seconds < 0.9995
            else _format_whole_seconds(1)
        )
    return _format_whole_seconds(int(seconds))


def _format_whole_seconds(seconds: int) -> str:
    days, rest = divmod(timedelta(seconds=seconds), timedelta(days=1))
    hours, rest_of_hour = divmod(rest.seconds, 3600)
    minutes, last = divmod(rest_of_hour, 60)
    parts = (
        (days, gettext_noop("%(count)d d")),
        (hours, gettext_noop("%(count)d h")),
        (minutes, gettext_noop("%(count)d min")),
        (last, gettext_noop("%(count)d s")),
    )
    first = next((i for i, (count, text) in enumerate(parts) if count), len(parts) - 1)
    shown = " ".join(_(text) % {"count": count} for count, text in parts[first : first + 2] if count)
    return shown or _("%(count)d s") % {"count": 0}
