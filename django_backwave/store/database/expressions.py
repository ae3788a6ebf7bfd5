"""SQL expressions that Django has no good ones for."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from django.db.models import Expression

from django_backwave.models import Job


class ValueByKey(Expression):
    """A value for each job of an UPDATE by its primary key; rows without one keep what the column has.

    ``Case`` with a ``When`` a row says the same, and takes longer to compile than the UPDATE to run.
    """

    def __init__(self, column: str, values: Mapping[UUID, Any]) -> None:
        field: Any = Job._meta.get_field(column)
        super().__init__(output_field=field)
        self._column = column
        self._values = values

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, tuple[Any, ...]]:
        """Return one simple CASE over the key."""
        table, field = compiler.query.get_meta(), self.output_field
        quote = connection.ops.quote_name
        params: list[Any] = []
        for key, value in self._values.items():
            params.append(table.pk.get_db_prep_value(key, connection))
            params.append(field.get_db_prep_value(value, connection))
        whens = "WHEN %s THEN %s " * len(self._values)
        return f"CASE {quote(table.pk.column)} {whens}ELSE {quote(self._column)} END", tuple(params)
