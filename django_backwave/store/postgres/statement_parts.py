"""Building blocks that let a claim and a settle be combined into one SQL statement."""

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


#: The indexes of the two columns that a summary row uses.
TEXT = 1 + CLAIMED.index("payload")
NUMBER = 1 + CLAIMED.index("attempt")


@cache
def summary(using: str, *, text: str = "NULL::text", number: str = "NULL::int") -> str:
    """Return a SELECT for a row with the columns of a claimed job, which holds only a string and a number.

    One such row reports a whole settle. One row per report would be most of a busy worker's traffic.
    """
    kinds = (arrays.type_of(Job._meta.get_field(name), using) for name in CLAIMED)
    row = [f"NULL::{kind}" for kind in ("bool", *kinds, *["timestamp"] * 3, "float8", "float8", "bool")]
    row[TEXT], row[NUMBER] = text, number
    return f" SELECT {', '.join(row)}"
