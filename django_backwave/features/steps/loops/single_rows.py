"""Reads one row of a loop's queryset at a time, with SQL that is compiled only once.

Django takes longer to build and compile such a query than the database takes to run it. The queryset is still
evaluated by Django, with its annotations, related rows and prefetches.
"""

from collections.abc import Sequence
from functools import cache, cached_property
from typing import Any

from django.db import connections
from django.db.models import Expression, Model, Q

from django_backwave.features.steps.loop_position import RowKey
from django_backwave.features.steps.loops.keyset import KeysetPager


class _Parameter(Expression):
    """Stands for the value at an index of each call's values."""

    def __init__(self, index: int, field: Any) -> None:
        super().__init__(field)
        self.index = index

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return "%s", (self,)


class _ReusedQuery:
    """Evaluates a queryset again and again, with new values for its parameters."""

    def __init__(self, rows: Any) -> None:
        self._rows = rows
        self._values: Sequence[Any] = ()
        compiler = rows.query.get_compiler(using=rows.db)
        self._compile = cache(compiler.as_sql)
        compiler.as_sql = self._bind_values
        rows.query.get_compiler = lambda *_, **__: compiler

    def read_first(self, values: Sequence[Any]) -> Model | None:
        self._values = values
        self._rows._result_cache, self._rows._prefetch_done = None, False
        return next(iter(self._rows), None)

    def _bind_values(self) -> tuple[str, tuple[Any, ...]]:
        sql, params = self._compile()
        return sql, tuple([self._values[each.index] if type(each) is _Parameter else each for each in params])


class SingleRowReader:
    """Reads rows that match a loop's queryset now. Use it in one thread."""

    def __init__(self, pager: KeysetPager) -> None:
        self._pager = pager
        self._connection = connections[pager.using]

    def read_by_key(self, key: RowKey) -> Model | None:
        """Return the row that has this key, if it matches."""
        return self._by_key.read_first(self._database_values(key))

    def read_first_between(self, after: RowKey, last: RowKey) -> Model | None:
        """Return the first matching row after one key and up to another. Keys must have one column."""
        return self._between.read_first(self._database_values(after) + self._database_values(last))

    @cached_property
    def _by_key(self) -> _ReusedQuery:
        fields = enumerate(self._pager.fields)
        has_key = Q(*[(field.attname, _Parameter(index, field)) for index, field in fields])
        return _ReusedQuery(self._pager.rows.filter(has_key)[:1])

    @cached_property
    def _between(self) -> _ReusedQuery:
        [field] = self._pager.fields
        return _ReusedQuery(
            self._pager.rows.filter(pk__gt=_Parameter(0, field), pk__lte=_Parameter(1, field))[:1]
        )

    def _database_values(self, key: RowKey) -> list[Any]:
        values = zip(self._pager.fields, self._pager.values_of(key), strict=True)
        return [field.get_db_prep_value(value, self._connection) for field, value in values]
