"""Bounds the bytes that one statement of a settle carries.

MySQL refuses a statement above its packet size, and every driver holds several copies of a statement.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from django_backwave.core.outcome import RETURNED_NONE
from django_backwave.store.common.settlements import Settlement
from django_backwave.store.database.refused_text import SAFE_STATEMENT_BYTES, size_in_statement


@dataclass(slots=True)
class Batch:
    """Settlements that are written together, and how many bytes their texts take."""

    settlements: list[Settlement]
    size: int


def size_of(settlements: Sequence[Settlement]) -> int:
    """Return how many bytes the settlements' texts take in SQL statements."""
    return sum(
        size_in_statement(each.joined_text())
        for each in settlements
        # Most jobs have no text, and this runs for every job.
        if each.report.outcome is not RETURNED_NONE or each.tags or each.progress
    )


def split_by_size(settlements: list[Settlement]) -> list[Batch]:
    """Split settlements into batches that each fit one statement. A larger one gets a batch of its own."""
    total_size = size_of(settlements)
    if total_size <= SAFE_STATEMENT_BYTES:
        return [Batch(settlements, total_size)]
    batches: list[Batch] = []
    for settlement in settlements:
        size = size_of([settlement])
        if not batches or batches[-1].size + size > SAFE_STATEMENT_BYTES:
            batches.append(Batch([], 0))
        batches[-1].settlements.append(settlement)
        batches[-1].size += size
    return batches
