"""Locks and deletes sequences and entries by id, without waiting for other transactions' rows."""

from collections.abc import Collection, Iterable
from itertools import batched
from typing import Any

from django.db import connections

from django_backwave.store.database import compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.locking import skip_locked
from django_backwave.store.latches import queries


def lock_skipping_locked(model: Any, pks: Collection[Any], using: str) -> list[Any]:
    """Lock those of the rows that no other transaction has locked, and return their ids."""
    return [pk for (pk,) in _select_unlocked(pks, model=model, using=using)]


@compiled.cached_statement
def _select_unlocked(pks: Collection[Any], *, model: Any, using: str) -> Statement:
    return compile_select(
        skip_locked(model.objects.using(using).filter(pk__in=pks), using=using).values_list("pk")
    )


def delete_rows(model: Any, pks: Iterable[Any], using: str) -> int:
    """Delete rows without reading them, and return how many."""
    # On MySQL, delete one row at a time. A DELETE of several rows may scan a small table, and would then wait
    # for every locked row in that table.
    size = 1 if connections[using].vendor == "mysql" else queries.BATCH_SIZE
    return sum(model.objects.filter(pk__in=some)._raw_delete(using) for some in batched(pks, size))
