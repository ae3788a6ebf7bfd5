"""Picks a random place in a table, so that short-lived workers don't all search only its beginning."""

import random
from typing import Any

from django.db.models import QuerySet


def rows_from_random_id(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Return the rows from a random id onwards, sorted by id. The ids must be integers."""
    ids = rows.order_by("pk").values_list("pk", flat=True)
    first, last = sorted([ids.first() or 0, ids.last() or 0])
    return rows.filter(pk__gte=random.randint(first, last)).order_by("pk")  # noqa: S311
