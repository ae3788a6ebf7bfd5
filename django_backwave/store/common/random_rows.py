"""Picks a random place in a table, so that short-lived workers don't all search only its beginning."""

import secrets
from typing import Any

from django.db.models import QuerySet


def random_below(end: int) -> int:
    """Return a number from 0 to ``end - 1``. It only spreads the work, and no result depends on it."""
    return secrets.randbelow(end)  # not ``random``, which a running handler may have seeded


def rows_from_random_id(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Return the rows from a random id onwards, sorted by id. The ids must be integers."""
    ids = rows.order_by("pk").values_list("pk", flat=True)
    first, last = sorted([ids.first() or 0, ids.last() or 0])
    return rows.filter(pk__gte=first + random_below(last - first + 1)).order_by("pk")
