"""Statements that the ORM compiles once, and that afterwards only get their values.

Django takes longer to build and compile a query than the database takes to run it. The SQL, the conversion of
values and the cursor are still Django's, so transactions, wrappers and query logs see no difference::

    @compiled.once
    def states(ids: Collection[UUID], *, using: str) -> Statement:
        return selecting(Job.objects.using(using).filter(pk__in=ids).values_list("pk", "state"))

    rows = states([first, second], using="default")
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from datetime import datetime
from functools import cache, lru_cache, wraps
from itertools import count
from typing import Any, NamedTuple
from uuid import UUID

from django.conf import settings
from django.core.exceptions import EmptyResultSet
from django.db import connections, models, transaction
from django.db.models.constants import OnConflict
from django.db.models.sql import InsertQuery, UpdateQuery

from django_backwave.models.fields import InstantField
from django_backwave.models.readable import define_functions

#: The most statements that are kept.
KEPT = 1024


def once[**P](build: Callable[P, Statement]) -> Callable[P, Any]:
    """Turn a function that builds a statement into one that runs it.

    A call returns the statement's rows as tuples or, if it has none to return, how many rows it has written.

    Positional arguments are the values. The function gets a placeholder for each, which it can hand to the
    ORM but can't compute with. A dict, or a list of dicts, has one for each value. Any other collection has
    one in all, for an ``__in`` lookup. None, an empty collection and any expression but a ``Value`` arrive as
    they are.

    Keyword arguments arrive as they are, and ``using`` must be one of them. The SQL must depend on nothing
    but the arguments: a clock or a setting that the function reads would keep its first value.
    """

    @wraps(build)
    def run(*given: Any, **named: Any) -> Any:
        connection, values = connections[named["using"]], list[Any]()
        shapes = tuple([_shape(each, values) for each in given])
        statement = _built(build, shapes, tuple(named.items()), connection.vendor, settings.USE_TZ)
        return statement.run(values, connection)

    return run


class Statement(NamedTuple):
    """SQL, its parameters with placeholders among them, and the columns that it returns.

    Without SQL it is one of which the ORM knows that no row matches.
    """

    sql: str
    params: Sequence[Any] = ()
    columns: Sequence[Any] | None = None
    locks: bool = False

    def along_with(self, other: Statement) -> Statement:
        """Return one statement for two writes, neither of which sees the other. For PostgreSQL only."""
        if not other.sql:
            return self
        return self._replace(
            sql=f"WITH along AS ({other.sql}) {self.sql}", params=(*other.params, *self.params)
        )

    def run(self, values: Sequence[Any], connection: Any) -> Any:
        """Send it with a value for each placeholder."""
        if not self.sql:
            return 0 if self.columns is None else []
        if self.locks and connection.get_autocommit():
            raise transaction.TransactionManagementError("Rows can't be locked outside of a transaction.")
        sql, params = self._filled(values, connection)
        define_functions(connection)
        if self.sql.startswith(("SELECT", "(")):
            return self._execute(sql, params, connection)
        with transaction.mark_for_rollback_on_error(using=connection.alias):
            return self._execute(sql, params, connection)

    def _filled(self, values: Sequence[Any], connection: Any) -> tuple[str, list[Any]]:
        sql, params = self.sql, []
        for each in self.params:
            if type(each) is not _Slot:
                params.append(each)
            elif each.many:
                convert = each.output_field.get_db_prep_value
                params += [convert(value, connection) for value in values[each.number]]
                sql = sql.replace(_MANY, ", ".join(["%s"] * len(values[each.number])), 1)
            elif type(value := values[each.number]) in _PLAIN:
                params.append(value)
            else:
                params.append(each.output_field.get_db_prep_value(value, connection))
        return sql, params

    def _execute(self, sql: str, params: Sequence[Any], connection: Any) -> Any:
        with connection.cursor() as cursor:
            cursor.execute(sql, params)
            if self.columns is None:
                return cursor.rowcount
            rows = cursor.fetchall()
        # Converters belong to one connection, so they are not kept.
        compiler = connection.ops.compiler("SQLCompiler")(None, connection, connection.alias)
        converters = compiler.get_converters(self.columns) if rows else None
        return list(map(tuple, compiler.apply_converters(rows, converters)) if converters else rows)


def selecting(rows: models.QuerySet[Any, Any]) -> Statement:
    """Compile a ``values_list``."""
    compiler: Any = rows.query.get_compiler(rows.db)
    try:
        sql, params = compiler.as_sql()
    except EmptyResultSet:
        return Statement("", columns=())
    locks = rows.query.select_for_update and compiler.connection.features.has_select_for_update
    return Statement(sql, params, [column for column, *_ in compiler.select], locks)


def updating(rows: models.QuerySet[Any], **values: Any) -> Statement:
    """Compile ``rows.update(**values)``, for a query of one table."""
    query: Any = rows.order_by().query.chain(UpdateQuery)
    query.add_update_values(values)
    try:
        return Statement(*query.get_compiler(rows.db).as_sql())
    except EmptyResultSet:
        return Statement("")


def inserting(
    rows: Sequence[models.Model], *, returning: Sequence[str] = (), or_update: Sequence[str] = (), using: str
) -> Statement:
    """Compile an INSERT that sends no model signals. ``or_update``: the columns to write if the id exists.

    Give a value for each column whose default is computed, such as an id.
    """
    if not rows:
        return Statement("")
    options: Any = rows[0]._meta
    query: Any = InsertQuery(options.model)
    if or_update:
        query.on_conflict, query.unique_fields = OnConflict.UPDATE, [options.pk]
        query.update_fields = [options.get_field(name) for name in or_update]
    fields = options.concrete_fields
    query.insert_values([f for f in fields if any(getattr(row, f.attname) is not None for row in rows)], rows)
    compiler = query.get_compiler(using)
    compiler.returning_fields = [options.get_field(name) for name in returning]
    [(sql, params)] = compiler.as_sql()
    return Statement(sql, params, [f.get_col(options.db_table) for f in compiler.returning_fields] or None)


def insert_returns(using: str) -> bool:
    """Whether an INSERT can return instants."""
    # Without USE_TZ PostgreSQL returns local time, for RETURNING passes by the field's select_format.
    return bool(connections[using].features.can_return_columns_from_insert and settings.USE_TZ)


# Placeholders.

#: Stands in the SQL for the parameters of a list, whose number differs from call to call.
_MANY = "\0"

#: What every driver takes as it is.
_PLAIN = frozenset({str, int, float, bool})

#: The field that converts each type of value, the narrower type first.
_FIELDS: dict[type, models.Field[Any, Any]] = {
    bool: models.BooleanField(),
    int: models.BigIntegerField(),
    float: models.FloatField(),
    str: models.TextField(),
    UUID: models.UUIDField(),
    datetime: InstantField(),
}


class _Slot(models.Expression):
    """Stands for the value with this number, or for a list of ``many``."""

    def __init__(self, number: int, kind: type, many: bool = False) -> None:
        super().__init__(_FIELDS[kind])
        self.number, self.many = number, many

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return f"({_MANY})" if self.many else "%s", (self,)


@cache
def _kind(given: type) -> type | None:
    return next((kind for kind in _FIELDS if issubclass(given, kind)), None)


def _shape(given: Any, values: list[Any]) -> Hashable:
    """Add an argument's values to ``values``, and return the rest of it: all that the SQL depends on."""
    if given is None:
        return None
    if kind := _kind(given.__class__):
        values.append(given)
        return kind
    if isinstance(given, dict):
        return "dict", tuple(given), tuple([_shape(each, values) for each in given.values()])
    if isinstance(given, models.Expression):
        return _shape(given.value, values) if isinstance(given, models.Value) else given
    if not isinstance(given, Collection):
        raise TypeError(f"a compiled statement takes no value of the type {type(given).__name__}")
    first = next(iter(given), None)
    if not given or isinstance(first, dict):
        return "list", tuple([_shape(each, values) for each in given])
    values.append(given)
    return "many", _shape(first, [])


@lru_cache(maxsize=KEPT)
def _built(
    build: Callable[..., Statement], shapes: tuple[Any, ...], named: tuple[Any, ...], *_: Hashable
) -> Statement:
    numbers = count()
    return build(*[_slots(each, numbers) for each in shapes], **dict(named))


def _slots(shape: Any, numbers: Iterator[int]) -> Any:
    """Return an argument of this shape, with placeholders for its values."""
    match shape:
        case type():
            return _Slot(next(numbers), shape)
        case ("many", kind):
            return _Slot(next(numbers), kind, many=True)
        case ("dict", names, shapes):
            return {name: _slots(each, numbers) for name, each in zip(names, shapes, strict=True)}
        case ("list", shapes):
            return [_slots(each, numbers) for each in shapes]
    return shape
