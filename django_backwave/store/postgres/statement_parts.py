"""Building blocks that let a claim and a settle be combined into one SQL statement."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

from django_backwave.core.work import CLAIMED_COLUMNS
from django_backwave.models import Job
from django_backwave.store.postgres import arrays


@dataclass(frozen=True, slots=True)
class StatementPart:
    """A part of a statement: its label, its common table expressions, a select, and the parameters."""

    what: str
    tables: str
    select: str
    values: dict[str, Any]


#: The indexes of the two columns that a summary row uses.
SUMMARY_TEXT_INDEX = 1 + CLAIMED_COLUMNS.index("payload")
SUMMARY_NUMBER_INDEX = 1 + CLAIMED_COLUMNS.index("attempt")


@cache
def summary_row_sql(using: str, *, text: str = "NULL::text", number: str = "NULL::int") -> str:
    """Return a SELECT for a row with the columns of a claimed job, which holds only a string and a number.

    One such row reports a whole settle. One row per report would be most of a busy worker's traffic.
    """
    kinds = (arrays.column_type(Job._meta.get_field(name), using) for name in CLAIMED_COLUMNS)
    row = [f"NULL::{kind}" for kind in ("bool", *kinds, *["timestamp"] * 3, "float8", "float8", "bool")]
    row[SUMMARY_TEXT_INDEX], row[SUMMARY_NUMBER_INDEX] = text, number
    return f" SELECT {', '.join(row)}"
