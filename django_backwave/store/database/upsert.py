"""Inserts or updates rows by their primary key, on every database."""

from collections.abc import Sequence

from django.db import connections
from django.db.models import Model

#: Rows per statement.
BATCH = 400


def upsert[Row: Model](model: type[Row], rows: Sequence[Row], columns: Sequence[str], *, using: str) -> None:
    """Insert rows in the order given, or lock the existing ones and write these columns.

    For rows that the caller has locked, this is several times quicker than ``bulk_update``.
    """
    targets = connections[using].features.supports_update_conflicts_with_target
    model._base_manager.using(using).bulk_create(
        rows,
        batch_size=BATCH,
        update_conflicts=True,
        update_fields=columns,
        unique_fields=["pk"] if targets else None,
    )
