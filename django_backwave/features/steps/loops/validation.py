"""Finds the arguments of ``context.each()`` with which a loop would skip or repeat rows. Runs no query."""

from typing import Any

from django.db import router
from django.db.models import QuerySet
from django.db.models.query import ModelIterable
from django.tasks import Task

from django_backwave.base.reprs import short_repr
from django_backwave.features.steps.loops.filters import is_filtered_by_own_slice
from django_backwave.features.steps.loops.keyset import database_to_read
from django_backwave.models.routing import chosen_database
from django_backwave.store.database.aliases import is_alias_or_replica_of

MAX_BATCH_SIZE = 100_000

#: A subquery would be no remedy, because it would choose other rows for each batch.
_RECORD_KEYS_FIRST = "Let an earlier step return a list of the primary keys, and pass filter(pk__in=keys)."


def describe_invalid_loop(rows: Any, function: Any, batch_size: Any, *, atomic_on: str | None) -> str | None:
    """Return why a loop can't run, and the remedy. ``atomic_on``: the alias of its transactions, if any."""
    # Name only the types: the repr of a queryset runs a query, and that of a row may be private.
    if not isinstance(rows, QuerySet):
        return f"it takes a queryset, got {type(rows).__name__}. Pass Model.objects.filter(…)."
    if isinstance(function, Task):
        return f"it takes a function, got the job {function.name}. Pass {function.name}.enqueue."
    if not callable(function):
        return f"it takes a function, got {type(function).__name__}. Pass the function without calling it."
    if type(batch_size) is not int or not 1 <= batch_size <= MAX_BATCH_SIZE:
        return f"batch_size must be an integer from 1 to {MAX_BATCH_SIZE:,}, got {short_repr(batch_size)}."
    return (
        _describe_unpageable_query(rows)
        or _describe_other_ordering(rows)
        or _describe_unclear_database(rows)
        or _describe_unsafe_locking(rows, atomic_on)
    )


def _describe_unpageable_query(rows: QuerySet[Any]) -> str | None:
    query: Any = rows.query
    if not issubclass(rows._iterable_class, ModelIterable):
        return "it needs model instances, which values() and values_list() don't return. Use only()."
    if query.is_sliced:
        return f"a sliced queryset can't be read in batches. {_RECORD_KEYS_FIRST}"
    if is_filtered_by_own_slice(rows):
        return f"a sliced subquery could choose other rows in each batch. {_RECORD_KEYS_FIRST}"
    if query.combinator:
        return f"{query.combinator}() can't be read in batches. Combine the conditions with Q objects."
    if query.distinct_fields:
        return f"distinct() with fields would choose other rows in each batch. {_RECORD_KEYS_FIRST}"
    if any(each.contains_over_clause for each in (query.where, *query.annotations.values())):
        return f"a Window would not see the rows of earlier batches. {_RECORD_KEYS_FIRST}"
    return None


def _describe_other_ordering(rows: QuerySet[Any]) -> str | None:
    query = rows.query
    ordering = tuple(query.extra_order_by or query.order_by)
    key_columns = tuple(field.attname for field in rows.model._meta.pk_fields)
    if ordering not in ((), ("pk",), key_columns):
        return (
            "rows come in the order of their primary key, but the queryset is ordered by "
            f"{short_repr(list(ordering))}. End it with order_by('pk')."
        )
    if not query.standard_ordering:
        return "rows come in ascending order of their primary key. Remove reverse()."
    return None


def _describe_unclear_database(rows: Any) -> str | None:
    """Refuse a model that is routed only for reads: its database may be a replica, or its only home."""
    methods = (each.db_for_write for each in router.routers if hasattr(each, "db_for_write"))
    if chosen_database(rows) or any(db_for_write(rows.model, **rows._hints) for db_for_write in methods):
        return None
    for_reads, for_writes = rows.db, database_to_read(rows)
    if is_alias_or_replica_of(for_reads, for_writes):
        return None
    return (
        f"the routers read {rows.model._meta.label} from {for_reads!r}, and name no database for its "
        "writes. A replica could lack rows, so name the primary database with using()."
    )


def _describe_unsafe_locking(rows: QuerySet[Any], atomic_on: str | None) -> str | None:
    if not rows.query.select_for_update:
        return None
    if rows.query.select_for_update_skip_locked:
        return "the loop would never return to the rows that skip_locked leaves out. Remove that option."
    if atomic_on is None:
        return "select_for_update() needs a transaction. Pass atomic=True."
    if (alias := database_to_read(rows)) != atomic_on:
        return (
            f"select_for_update() needs a transaction on {alias!r}, but the loop's is on {atomic_on!r}. "
            "Lock the row inside the function, in transaction.atomic()."
        )
    return None
