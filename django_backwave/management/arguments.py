"""Parsers of command-line values, each with a message that names the value and the rule."""

import argparse
import math
import re
from collections.abc import Callable, Iterable, Sequence

from django.core.management.base import CommandError

from django_backwave.client.names import known_queues, warn_if_unknown
from django_backwave.client.payload import shown
from django_backwave.core.bounds import QUEUE_LENGTH
from django_backwave.core.typed import cleaned, read_name

LONGEST = 10**7  # seconds
MOST_DAYS = 100_000


def whole(least: int, most: int) -> Callable[[str], int]:
    """Return a parser of whole numbers between two bounds."""

    def parse(text: str) -> int:
        if not (text.isascii() and text.isdecimal() and least <= int(text) <= most):
            raise argparse.ArgumentTypeError(
                f"must be a whole number between {least:,} and {most:,}, got {text!r}."
            )
        return int(text)

    return parse


def seconds(least: float) -> Callable[[str], float]:
    """Return a parser of durations in seconds, with a least one."""
    return number(least, LONGEST, "seconds")


def days(text: str) -> float:
    """Parse an age in days. A misread one deletes too much, so a point before three digits is refused."""
    if re.fullmatch(r"\+?[1-9]\d{0,2}\.\d{3}", text.strip()):
        thousands, fraction = text.strip().replace(".", ""), f"{text.strip()}0"
        raise argparse.ArgumentTypeError(
            f"{text!r} can be read in two ways. Write {thousands} for that many days, or {fraction} if the "
            "point is a decimal point."
        )
    return number(0, MOST_DAYS, "days")(text)


def number(least: float, most: float, unit: str) -> Callable[[str], float]:
    """Return a parser of numbers of a unit between two bounds."""

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not least <= value <= most:  # refuses NaN, too
            raise argparse.ArgumentTypeError(
                f"must be a number of {unit} between {least:,g} and {most:,}, got {text!r}."
            )
        return value

    return parse


def queues(given: Iterable[str] | None, option: str) -> list[str]:
    """Return the queues of a repeated option; commas separate them, too. Raises CommandError."""
    names = []
    for text in given or ():
        for name in text.split(","):
            if not 0 < len(cleaned(name)) <= QUEUE_LENGTH or "\0" in name:
                raise CommandError(
                    f"{option} needs queue names of 1 to {QUEUE_LENGTH} characters, got {shown(text)}. "
                    f"Is a variable not set? For example: {option} mail,default"
                )
            names.append(name.strip())
    return names


def looked_up(typed: Sequence[str], using: str) -> tuple[str, ...]:
    """Return queues cleaned, each once, and warn about the unknown ones."""
    known = known_queues(using) if typed else ()
    return tuple(dict.fromkeys(warn_if_unknown(read_name(each, known), "queue") for each in typed))
