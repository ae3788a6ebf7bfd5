"""Partial indexes, with fallbacks for the databases that can't use them."""

from collections.abc import Sequence
from typing import Any

from django.db import models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.backends.ddl_references import Statement


class _PerVendorIndex(models.Index):
    """An index whose definition depends on the database."""

    def create_sql(
        self,
        model: type[models.Model],
        schema_editor: BaseDatabaseSchemaEditor,
        using: str = "",
        **kwargs: Any,
    ) -> Statement:
        """Return the statement for the editor's vendor."""
        return self._index_for_vendor(schema_editor).create_sql(model, schema_editor, using=using, **kwargs)

    def _index_for_vendor(self, schema_editor: BaseDatabaseSchemaEditor) -> models.Index:
        raise NotImplementedError


class StateIndex(_PerVendorIndex):
    """An index on the jobs in certain states.

    On PostgreSQL it is a partial index. On SQLite and MySQL it is a full index with ``state`` as its first
    column: MySQL has no partial indexes, and SQLite doesn't use one if the state is a bound parameter.
    """

    def __init__(self, *, states: Sequence[int], fields: Sequence[str], name: str) -> None:
        self.states = tuple(int(state) for state in states)
        super().__init__(fields=list(fields), name=name)

    def deconstruct(self) -> tuple[str, Sequence[Any], dict[str, Any]]:
        """Describe the index to the migration writer."""
        path, args, kwargs = super().deconstruct()
        return path, args, {**kwargs, "states": list(self.states)}

    def _index_for_vendor(self, schema_editor: BaseDatabaseSchemaEditor) -> models.Index:
        if schema_editor.connection.vendor == "postgresql":
            lone = len(self.states) == 1
            state = models.Q(state=self.states[0]) if lone else models.Q(state__in=list(self.states))
            return models.Index(fields=self.fields, name=self.name, condition=state)
        lead = [] if self.fields[0] == "state" else ["state"]
        return models.Index(fields=[*lead, *self.fields], name=self.name)


class PresentIndex(StateIndex):
    """A ``StateIndex`` that also omits rows whose first column is null, if the database supports that."""

    def _index_for_vendor(self, schema_editor: BaseDatabaseSchemaEditor) -> models.Index:
        index = super()._index_for_vendor(schema_editor)
        if schema_editor.connection.features.supports_partial_indexes:
            present = models.Q(**{f"{self.fields[0]}__isnull": False})
            index.condition = present if index.condition is None else index.condition & present
        return index


class WaitingIndex(StateIndex):
    """A ``StateIndex`` for waiting jobs. On SQLite it includes only the jobs that have a lane.

    There the index ``backwave_claim`` covers all states, and so already finds the other waiting jobs.
    """

    def _index_for_vendor(self, schema_editor: BaseDatabaseSchemaEditor) -> models.Index:
        index = super()._index_for_vendor(schema_editor)
        if schema_editor.connection.vendor == "sqlite":
            index.condition = models.Q(lane__isnull=False)
        return index


class FilledIndex(_PerVendorIndex):
    """An index that omits rows whose first column is null, if the database supports partial indexes."""

    def _index_for_vendor(self, schema_editor: BaseDatabaseSchemaEditor) -> models.Index:
        partial = schema_editor.connection.features.supports_partial_indexes
        filled = models.Q(**{f"{self.fields[0]}__isnull": False}) if partial else None
        return models.Index(fields=self.fields, name=self.name, condition=filled)
