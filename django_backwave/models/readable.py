"""Detects values that don't match their column's type, which only a manual edit can cause.

SQLite accepts any value in any column, and MySQL accepts zero dates. One such value fails a whole query.
Admin pages and monitoring read inside ``skipping_unreadable()``, which filters out such rows for them. Worker
and application code skips a row only where it calls ``.readable()``, because a key or a parent that seems to
be missing could let a job run when it must not. Workers quarantine unreadable jobs: see
``store/common/quarantine.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from typing import Any, Self
from uuid import UUID

from django.core.exceptions import EmptyResultSet
from django.db import DatabaseError, connections, models
from django.db.models.expressions import Col

from django_backwave.models.fields import InstantField, JSONTextField, safe_timestamp_sql
from django_backwave.models.routing import RoutedManager, RoutedQuerySet

_skip_unreadable = ContextVar("backwave_skips_unreadable", default=False)


@contextmanager
def skipping_unreadable(on: bool = True) -> Iterator[None]:
    """Within the block, queries with ``.using()`` skip rows that have a corrupt value in a selected column.

    Use it only in code that doesn't write, because a skipped row looks as if it didn't exist.
    """
    token = _skip_unreadable.set(on)
    try:
        yield
    finally:
        _skip_unreadable.reset(token)


def read_unfiltered_first[Found](
    read: Callable[[], Found], on_failure: Callable[[], object] = object
) -> Found:
    """Call ``read`` without the slow filter that skips corrupt rows. If it fails on one, retry with it.

    Call this inside ``skipping_unreadable()``, which provides the filter for the second try.
    """
    try:
        with skipping_unreadable(False):
            return read()
    except Exception as error:
        if not is_unreadable_error(error):
            raise
    on_failure()
    return read()


class Readable[AnyModel: models.Model](RoutedQuerySet[AnyModel]):
    """The queryset class of this package's models. It can skip rows with a value of the wrong type."""

    def using(self, alias: str | None) -> Self:
        """Choose the database. Inside ``skipping_unreadable()``, also exclude unreadable rows."""
        rows = super().using(alias)
        if (
            _skip_unreadable.get()
            and connections[rows.db].vendor != "postgresql"
            and not rows.query.is_sliced
        ):
            return rows.exclude(_SelectsUnreadableValue())
        return rows

    def readable(self) -> Self:
        """Exclude rows that have a value of the wrong type in a column that the query loads.

        Call this after ``only()`` or ``defer()``, because those determine which columns are loaded.
        """
        mask: dict[Any, Any] = self.query.get_select_mask()
        loaded = [field for field in self.model._meta.concrete_fields if not mask or field in mask]
        names = [field.attname for field in corruptible_fields(loaded, self.db)]
        return self.exclude(HasUnreadableValue(*names)) if names else self


ReadableManager = RoutedManager.from_queryset(Readable)


def corruptible_fields(fields: Iterable[Any], using: str) -> list[Any]:
    """Return the fields in which this database would accept an invalid value from a manual edit."""
    vendor = connections[using].vendor
    return [
        each
        for each in fields
        if vendor == "sqlite" or (vendor == "mysql" and isinstance(each, InstantField))
    ]


class HasUnreadableValue(models.Func):
    """An SQL condition that is true if one of the given columns holds a value of the wrong type."""

    output_field = models.BooleanField()

    def as_sql(self, compiler: Any, connection: Any, *_: Any, **__: Any) -> Any:
        """Return the SQL."""
        register_sqlite_function(connection)
        columns = self._columns(compiler)
        conditions = (
            _unreadable_sql(each.target, compiler.compile(each)[0], connection.vendor) for each in columns
        )
        return f"({' OR '.join(conditions)})", ()

    def _columns(self, compiler: Any) -> list[Any]:
        return self.get_source_expressions()


class _SelectsUnreadableValue(HasUnreadableValue):
    """The same condition as the base class's, for all of this package's columns that the query selects."""

    def _columns(self, compiler: Any) -> list[Any]:
        selected = (compiler.select or ()) if _skip_unreadable.get() else ()
        parts = _backwave_columns_in(expression for expression, *_ in selected)
        if not (
            columns := [
                each for each in parts if corruptible_fields([each.target], compiler.connection.alias)
            ]
        ):
            raise EmptyResultSet
        return columns


def _backwave_columns_in(expressions: Iterable[Any]) -> Iterator[Col]:
    """Yield this package's columns in the expressions, except those selected conditionally in a ``When``."""
    for each in expressions:
        if isinstance(each, Col) and each.target.model._meta.app_label == "django_backwave":
            yield each
        elif isinstance(each, models.Expression) and not isinstance(each, models.When):
            yield from _backwave_columns_in(each.get_source_expressions())


def register_sqlite_function(connection: Any) -> None:
    """Register the SQL function with which ``HasUnreadableValue`` validates UTF-8 on an SQLite connection."""
    if connection.vendor == "sqlite":
        connection.ensure_connection()
        if getattr(connection, "backwave_checks_text", None) is not connection.connection:
            connection.connection.create_function("backwave_is_text", 1, _is_utf8, deterministic=True)
            connection.backwave_checks_text = connection.connection


def _unreadable_sql(field: Any, column: str, vendor: str) -> str:
    if isinstance(field, InstantField):
        return f"{column} IS NOT NULL AND {safe_timestamp_sql(column, vendor)} IS NULL"
    return f"{column} IS NOT NULL AND {_wrong_type_sqlite_sql(getattr(field, 'target_field', field), column)}"


_UNREADABLE_ERRORS = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)


def is_unreadable_error(error: Exception) -> bool:
    """Whether an exception during a read may have been caused by an unreadable row."""
    # SQLite reports invalid UTF-8 as a database error.
    return isinstance(error, _UNREADABLE_ERRORS) or (
        isinstance(error, DatabaseError) and "decode" in str(error)
    )


def require_readable(is_readable: bool) -> None:
    """Raise TypeError unless ``is_readable``. ``is_unreadable_error`` treats that as a corrupt row."""
    if not is_readable:
        raise TypeError("a column holds a value of another type, which can only have been written by hand")


def has_valid_types(row: models.Model) -> bool:
    """Whether every loaded field of an instance has its column's type."""
    deferred = row.get_deferred_fields()
    fields = (field for field in row._meta.concrete_fields if field.attname not in deferred)
    return all(
        isinstance(field, JSONTextField)
        or isinstance(getattr(row, field.attname), python_type_of_field(field))
        for field in fields
    )


def python_type_of_field(field: Any) -> Any:
    """Return the type that a column's values have, unless somebody has edited them by hand."""
    target = field.target_field if isinstance(field, models.ForeignKey) else field
    kind = next((kind for fields, kind in _TYPE_BY_FIELD_CLASS.items() if isinstance(target, fields)), object)
    return kind | None if field.null else kind


#: The Python type of each field class's values. Subclasses come before their base classes.
_TYPE_BY_FIELD_CLASS: dict[type[models.Field[Any, Any]], Any] = {
    InstantField: datetime,
    models.UUIDField: UUID,
    models.FloatField: float | int,
    models.IntegerField: int,
    models.CharField: str,
    models.TextField: str,
}


def _wrong_type_sqlite_sql(field: models.Field[Any, Any], column: str) -> str:
    if isinstance(field, models.UUIDField):
        return f"(typeof({column}) <> 'text' OR length({column}) <> 32 OR {column} GLOB '*[^0-9a-f]*')"
    if isinstance(field, models.FloatField):
        return f"typeof({column}) NOT IN ('real', 'integer')"
    if isinstance(field, models.IntegerField | models.BooleanField):
        return f"typeof({column}) <> 'integer'"
    return f"(typeof({column}) <> 'text' OR NOT backwave_is_text(CAST({column} AS BLOB)))"


def _is_utf8(value: bytes | None) -> bool:
    try:
        (value or b"").decode()
    except UnicodeDecodeError:
        return False
    return True
