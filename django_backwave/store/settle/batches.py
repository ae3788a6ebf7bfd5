"""Bounds the bytes that one statement of a settle carries.

MySQL refuses a statement above its packet size, and every driver holds several copies of a statement.
"""

from collections.abc import Sequence

from django_backwave.core.outcome import RETURNED_NONE
from django_backwave.store.common.settlements import Settlement
from django_backwave.store.database.refused_text import SAFE_STATEMENT_BYTES, size_in_statement


def size_of(settlements: Sequence[Settlement]) -> int:
    """Return how many bytes the settlements' texts take in SQL statements."""
    return sum(
        size_in_statement(each.joined_text())
        for each in settlements
        # Most jobs have no text, and this runs for every job.
        if each.report.outcome is not RETURNED_NONE or each.tags or each.progress
    )


def split_by_size(settlements: list[Settlement]) -> list[list[Settlement]]:
    """Split settlements into batches that each fit one statement. A larger one gets a batch of its own."""
    if size_of(settlements) <= SAFE_STATEMENT_BYTES:
        return [settlements]
    batches: list[list[Settlement]] = []
    room = 0
    for settlement in settlements:
        size = size_of([settlement])
        if size > room or not batches:
            batches.append([])
            room = SAFE_STATEMENT_BYTES
        batches[-1].append(settlement)
        room -= size
    return batches
