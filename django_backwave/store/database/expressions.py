"""SQL expressions that Django has no good ones for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import Case, Expression, F, SmallIntegerField, Value, When

from django_backwave.core.outcome import CANCEL_CAUSE
from django_backwave.core.states import JobState
from django_backwave.models.fields import ExactTextField, InstantField
from django_backwave.store.database import notify

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime
    from uuid import UUID

    from django.db.models import Q


class InstantByKey(Expression):
    """An instant for each row of an UPDATE by its primary key; rows without one keep what the column has.

    ``Case`` with a ``When`` a row says the same, and takes longer to compile than the UPDATE to run.
    """

    def __init__(self, column: str, instants: Mapping[UUID, datetime]) -> None:
        """Take the column that is kept, and the instants by key."""
        super().__init__(output_field=InstantField())
        self._column = column
        self._instants = instants

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, tuple[Any, ...]]:
        """Return one simple CASE over the key."""
        table, instant = compiler.query.get_meta(), self.output_field
        quote = connection.ops.quote_name
        params: list[Any] = []
        for key, at in self._instants.items():
            params.append(table.pk.get_db_prep_value(key, connection))
            params.append(instant.get_db_prep_value(at, connection))
        whens = "WHEN %s THEN %s " * len(self._instants)
        return f"CASE {quote(table.pk.column)} {whens}ELSE {quote(self._column)} END", tuple(params)


def cancelling(where: Q, at: Any, *, otherwise: Any, using: str) -> dict[str, Any]:
    """Return what an UPDATE writes that cancels the rows where a condition holds.

    The others get the state ``otherwise``. To be written last: MySQL evaluates from left to right.
    """
    return {
        "finished_at": Case(When(where, then=at), default=F("finished_at")),
        "cause": Case(
            When(where, then=Value(CANCEL_CAUSE)), default=F("cause"), output_field=ExactTextField()
        ),
        **notify.telling(using, where=where),
        "state": Case(
            When(where, then=Value(JobState.CANCELLED.value)),
            default=otherwise,
            output_field=SmallIntegerField(),
        ),
    }
