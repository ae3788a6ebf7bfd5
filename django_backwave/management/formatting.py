"""Formats the tables, times and reasons that several commands print."""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.base.timestamps import to_utc
from django_backwave.reasons import Reason


def format_table(headings: Sequence[str], rows: Sequence[Sequence[str]], empty_text: str) -> str:
    """Return the rows in aligned columns under their headings, or ``empty_text`` if there are none."""
    if not rows:
        return empty_text
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]
    lines = ("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in (headings, *rows))
    return "\n".join(lines)


def format_time(at: datetime) -> str:
    """Return a time with its zone, as ``arguments.parse_time`` reads it."""
    return f"{to_utc(at):%Y-%m-%d %H:%M:%S} UTC"


def format_reasons(reasons: Sequence[Reason]) -> str:
    """Return each reason on a line, with its remedy indented below it."""
    lines = []
    for number, reason in enumerate(reasons):
        lines.append(f"Also: {reason.text}" if number else reason.text)
        if reason.remedy:
            lines.append(f"    {reason.remedy}")
    return "\n".join(lines)
