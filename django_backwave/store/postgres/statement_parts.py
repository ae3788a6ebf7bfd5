"""The shape that a claim and a settle share, so that they can be one statement."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

from django_backwave.core.work import CLAIMED
from django_backwave.models import Job
from django_backwave.store.postgres import arrays


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a statement: its label, its common table expressions, a select, and the parameters."""

    what: str
    tables: str
    select: str
    values: dict[str, Any]


#: The two columns that a summary row uses.
TEXT, NUMBER = 1 + CLAIMED.index("payload"), 1 + CLAIMED.index("attempt")


@cache
def summary(using: str, *, text: str = "NULL::text", number: str = "NULL::int") -> str:
    """Return the SELECT of a row that is shaped like a claimed job, but holds only a text and a number.

    One such row answers a whole settle. A row for each report would be most of a busy worker's traffic.
    """
    kinds = (arrays.type_of(Job._meta.get_field(name), using) for name in CLAIMED)
    row = [f"NULL::{kind}" for kind in ("bool", *kinds, *["timestamp"] * 3, "float8", "float8", "bool")]
    row[TEXT], row[NUMBER] = text, number
    return f" SELECT {', '.join(row)}"
