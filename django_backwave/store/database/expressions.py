"""SQL expressions for which Django has no efficient equivalent."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from django.db.models import Expression

from django_backwave.models import Job


class ValueByJobId(Expression):
    """A different value per job in one UPDATE, by primary key. Other rows keep their current value.

    ``Case`` with one ``When`` per row is equivalent, but takes longer to compile than the UPDATE to run.
    """

    def __init__(self, column: str, values: Mapping[UUID, Any]) -> None:
        field: Any = Job._meta.get_field(column)
        super().__init__(output_field=field)
        self._column = column
        self._values = values

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, tuple[Any, ...]]:
        """Return ``CASE id WHEN ... THEN ... ELSE column END``, with one WHEN per job."""
        table, field = compiler.query.get_meta(), self.output_field
        quote = connection.ops.quote_name
        params: list[Any] = []
        for key, value in self._values.items():
            params.append(table.pk.get_db_prep_value(key, connection))
            params.append(field.get_db_prep_value(value, connection))
        whens = "WHEN %s THEN %s " * len(self._values)
        return f"CASE {quote(table.pk.column)} {whens}ELSE {quote(self._column)} END", tuple(params)
