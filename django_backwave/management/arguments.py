"""Parsers for command-line values. Each error message names the value and the rule it breaks."""

import argparse
import math
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, time

from django.conf import settings
from django.core.management.base import CommandError

from django_backwave.base.reprs import short_repr
from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import QUEUE_LENGTH
from django_backwave.core.text.user_input import (
    ambiguous_number_warning,
    clean_input,
    is_valid_queue_name,
    look_up_typed_name,
    split_queues,
)
from django_backwave.logs import get_logger
from django_backwave.operations.names import known_queues, warn_if_unknown

logger = get_logger("names")

MAX_SECONDS = 10**7
MAX_DAYS = 100_000

#: The units in which commands print a duration, as in "2 h 5 min", and those of the options.
_SECONDS_BY_UNIT = {"ms": 0.001, "s": 1, "min": 60, "h": 3600, "d": 86_400, "seconds": 1, "days": 86_400}
_DURATION_PART = re.compile(r"\s*((?:[1-9]\d{0,2}(?:,\d{3})+|\d+)(?:\.\d+)?) ?(ms|s|min|h|d)\b", re.ASCII)


def int_parser(minimum: int, maximum: int, unit: str = "") -> Callable[[str], int]:
    """Return a parser of whole numbers between two bounds. ``unit`` appears in its messages."""
    kind = f"a whole number of {unit}" if unit else "a whole number"

    def parse(text: str) -> int:
        if not (text.isascii() and text.isdecimal() and minimum <= int(text) <= maximum):
            raise argparse.ArgumentTypeError(
                f"must be {kind} between {minimum:,} and {maximum:,}, got {text!r}."
            )
        return int(text)

    return parse


def seconds_parser(minimum: float) -> Callable[[str], float]:
    """Return a parser of durations in seconds, with ``minimum`` as the minimum."""
    return float_parser(minimum, MAX_SECONDS, "seconds")


def parse_days(text: str) -> float:
    """Parse an age in days."""
    return float_parser(0, MAX_DAYS, "days")(text)


def float_parser(minimum: float, maximum: float, unit: str) -> Callable[[str], float]:
    """Return a parser of durations between two bounds. A bare number is in ``unit``: seconds or days."""

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = _printed_seconds(text) / _SECONDS_BY_UNIT[unit]
        if not minimum <= value <= maximum:  # refuses NaN, too
            raise argparse.ArgumentTypeError(
                f"must be a number of {unit} between {minimum:,g} and {maximum:,}, got {text!r}."
            )
        if warning := ambiguous_number_warning(text, unit):
            with suppress(OSError):  # a closed pipe
                sys.stderr.write(f"Warning: {warning}\n")  # not logged: the log may not reach the terminal
        return value

    return parse


def _printed_seconds(text: str) -> float:
    """Return the seconds of a duration such as "2 h 5 min" or "1,200 s", or NaN for any other text."""
    parts = _DURATION_PART.findall(text)
    if not parts or _DURATION_PART.sub("", text).strip():
        return math.nan
    return sum(float(number.replace(",", "")) * _SECONDS_BY_UNIT[unit] for number, unit in parts)


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time, or one that a command has printed. Without a zone, it is in ``TIME_ZONE``."""
    try:
        value = datetime.fromisoformat(re.sub(r" ?UTC$", "Z", text.strip()))
        earlier, later = sorted(to_utc(value.replace(fold=fold)) for fold in (0, 1))
    except ValueError, OverflowError:
        raise argparse.ArgumentTypeError(
            f"must be a time such as 2027-01-31 or 2027-01-31T14:00+01:00, got {text!r}."
        ) from None
    if earlier != later and value.time() != time.min:  # a day has one start, even if clocks change then
        raise argparse.ArgumentTypeError(
            f"{text!r} is in the hour that {settings.TIME_ZONE} repeats or skips. "
            f"Write {earlier.isoformat()} or {later.isoformat()}."
        )
    return to_utc(value)


def validate_queue_option(given: Iterable[str] | None, option: str) -> list[str]:
    """Return the values of a repeated option. Raises CommandError if none names a queue, or one is "*"."""
    texts = list(given or ())
    if texts and not any(is_valid_queue_name(text) or split_queues(text) for text in texts):
        raise CommandError(
            f"{option} needs queue names of 1 to {QUEUE_LENGTH} characters, got {short_repr(texts[0])}. "
            f"Is a variable not set? For example: {option} mail,default"
        )
    if any(clean_input(part) == "*" for text in texts for part in split_queues(text)):
        advice = "For all queues, leave out --queue." if option == "--queue" else "Name each queue."
        raise CommandError(f"{option} takes the names of queues, and '*' is not a pattern. {advice}")
    return texts


def resolve_queue_names(values: Sequence[str], using: str) -> tuple[str, ...]:
    """Return the queue names in these option values without duplicates, and warn about suspicious ones.

    Each value is split at commas into queue names. A queue's name may itself contain commas or spaces, so
    the whole value is included as a name too. That is done even if no such queue is known, because its
    first job may be enqueued later.
    """
    known = known_queues(using) if values else ()
    found: list[str] = []
    for text in values:
        parts = [look_up_typed_name(part, known) for part in split_queues(text)]
        if text not in known:
            for part in parts:
                warn_if_unknown(part, "queue")
            if len(parts) <= text.count(","):
                logger.warning(
                    "action=unusable_queue value=%s: it has a name that is empty or longer than %s "
                    "characters. Is a variable not set?",
                    short_repr(text),
                    QUEUE_LENGTH,
                )
        found += [part.text for part in parts]
        if is_valid_queue_name(text):
            found.append(text)
    return tuple(dict.fromkeys(found))
