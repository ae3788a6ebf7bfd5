"""Finds out which tables are empty, in one statement."""

from collections.abc import Sequence

from django.db import connections
from django.db.models import Model


def find_empty_models(models: Sequence[type[Model]], *, using: str) -> set[type[Model]]:
    """Return the models without a row."""
    tables = (connections[using].ops.quote_name(each._meta.db_table) for each in models)
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT " + ", ".join(f"EXISTS(SELECT 1 FROM {each})" for each in tables))
        return {model for model, has_rows in zip(models, cursor.fetchone(), strict=True) if not has_rows}
