"""Inspects the filters of a loop's queryset. Runs no query."""

from typing import Any

from django.db.models import Lookup, QuerySet, Subquery
from django.db.models.lookups import In
from django.db.models.sql import Query


def filter_values(rows: QuerySet[Any]) -> list[Any]:
    """Return the values with which the filters compare, such as the 7 of ``filter(shop=7)``."""
    return [lookup.rhs for lookup in _lookups(rows) if lookup.rhs_is_direct_value()]


def is_filtered_by_own_slice(rows: QuerySet[Any]) -> bool:
    """Whether rows are chosen by a slice of their own table, as in ``filter(pk__in=rows[:100])``."""
    for lookup in _lookups(rows):
        inner: Any = lookup.rhs.query if isinstance(lookup.rhs, Subquery) else lookup.rhs
        if isinstance(lookup, In) and isinstance(inner, Query) and _is_slice_of_table(inner, rows):
            return True
    return False


def _is_slice_of_table(inner: Any, rows: QuerySet[Any]) -> bool:
    is_same_table = inner.model._meta.concrete_model is rows.model._meta.concrete_model
    # With an OuterRef, the slice is a condition on each row, such as being its customer's latest.
    return bool(inner.is_sliced and is_same_table and not inner.get_external_cols())


def _lookups(rows: Any) -> list[Any]:
    return [leaf for leaf in rows.query.where.leaves() if isinstance(leaf, Lookup)]
