"""Parsers for command-line values. Each error message names the value and the rule it breaks."""

import argparse
import math
import sys
from collections.abc import Callable, Iterable, Sequence

from django.core.management.base import CommandError

from django_backwave.base.reprs import short_repr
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
    """Return a parser of numbers between two bounds. ``unit`` appears in its messages."""

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not minimum <= value <= maximum:  # refuses NaN, too
            raise argparse.ArgumentTypeError(
                f"must be a number of {unit} between {minimum:,g} and {maximum:,}, got {text!r}."
            )
        if warning := ambiguous_number_warning(text, unit):
            sys.stderr.write(f"Warning: {warning}\n")  # not logged, as the log may not reach the terminal
        return value

    return parse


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
