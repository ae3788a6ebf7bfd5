"""Building blocks that let a claim and a settle be combined into one SQL statement."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

from django_backwave.core.work import CLAIMED_COLUMNS
from django_backwave.models import Job, Latch
from django_backwave.store.postgres import arrays


@dataclass(frozen=True, slots=True)
class SQLFragment:
    """The SQL of a claim, a settle or a sequence's advance, in pieces that can share one statement.

    ``tables`` holds the common table expressions, ``select`` the final SELECT, and ``values`` the parameters.
    """

    label: str
    tables: str
    select: str
    values: dict[str, Any]


#: The positions of the string, the number and the queue in a row from ``summary_row_sql()``.
SUMMARY_TEXT_INDEX = 1 + CLAIMED_COLUMNS.index("payload")
SUMMARY_NUMBER_INDEX = 1 + CLAIMED_COLUMNS.index("attempt")
SUMMARY_QUEUE_INDEX = 1 + CLAIMED_COLUMNS.index("queue")


@cache
def summary_row_sql(
    using: str, *, text: str = "NULL::text", number: str = "NULL::int", queue: str = "NULL::varchar"
) -> str:
    """Return a SELECT for one row that carries a string, a number or a queue's name, and is otherwise NULL.

    The row has the column types of a claimed job, so that it can share a UNION with the claimed jobs. One
    such row reports a whole settle, because one row per job would be most of a busy worker's traffic.
    """
    kinds = (arrays.column_type(Job._meta.get_field(name), using) for name in CLAIMED_COLUMNS)
    row = [f"NULL::{kind}" for kind in ("bool", *kinds, *["timestamp"] * 3, "float8", "float8", "bool")]
    row[SUMMARY_TEXT_INDEX], row[SUMMARY_NUMBER_INDEX], row[SUMMARY_QUEUE_INDEX] = text, number, queue
    return f" SELECT {', '.join(row)}"


def no_shut_latch_sql(id_column: str) -> str:
    """Return the condition that no shut latch has the job ``j`` as its "parent_id" or "child_id"."""
    # ORDER BY makes PostgreSQL use the index, also behind a pooler. If most latches belong to one job, it
    # would otherwise expect a match in the table's first rows, and scan the whole table for every other job.
    return f"""(
        SELECT l.id FROM "{Latch._meta.db_table}" l WHERE l.{id_column} = j.id AND l.ended_as IS NULL
         ORDER BY l.ended_as LIMIT 1) IS NULL"""
