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
from datetime import datetime, timedelta
from functools import cache, lru_cache, wraps
from itertools import count
from types import NoneType
from typing import Any, NamedTuple
from uuid import UUID

from django.conf import settings
from django.core.exceptions import EmptyResultSet
from django.db import connections, models, transaction
from django.db.models.constants import OnConflict
from django.db.models.sql import InsertQuery, UpdateQuery

from django_backwave.models.fields import InstantField
from django_backwave.models.readable import define_functions
from django_backwave.store.database import clock

#: The most statements that are kept.
KEPT = 1024


def once[**P](build: Callable[P, Statement]) -> Callable[P, Any]:
    """Turn a function that builds a statement into one that runs it.

    A call returns the statement's rows or, if it has none to return, how many rows it has written.

    Positional arguments are the values. The function gets a placeholder for each, which it can hand to the
    ORM but can't compute with. A dict, or a list of dicts, has one for each value. Any other collection has
    one in all, for an ``__in`` lookup. None, an empty collection and any expression but a ``Value`` arrive as
    they are. A timedelta stands for an instant: see ``clock.When``.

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


#: An expression that is returned, with its own converters.
type _Column = tuple[Any, list[Any]]


class Statement(NamedTuple):
    """SQL, its parameters with placeholders among them, and the columns that it returns.

    Without SQL it is one of which the ORM knows that no row matches.
    """

    sql: str
    params: Sequence[Any] = ()
    columns: Sequence[_Column] | None = None
    locks: bool = False
    make: Callable[[Sequence[Any]], Any] = tuple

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
            elif each.plain:
                params.append(values[each.number])
            elif each.many:
                convert = each.output_field.get_db_prep_value
                params += [convert(value, connection) for value in values[each.number]]
                sql = sql.replace(_MANY, ", ".join(["%s"] * len(values[each.number])), 1)
            else:
                params.append(each.output_field.get_db_prep_value(values[each.number], connection))
        return sql, params

    def _execute(self, sql: str, params: Sequence[Any], connection: Any) -> Any:
        with connection.cursor() as cursor:
            cursor.execute(sql, params)
            if self.columns is None:
                return cursor.rowcount
            rows = cursor.fetchall()
        return list(map(self.make, _converted(rows, self.columns, connection)))


def _converted(rows: Sequence[Any], columns: Sequence[_Column], connection: Any) -> Sequence[Any]:
    """Convert what the driver has returned, as the ORM does."""
    found = [list(row) for row in rows]
    for place, (column, own) in enumerate(columns if rows else ()):
        # The backend's converters belong to one connection, so they are not kept.
        for convert in connection.ops.get_db_converters(column) + own:
            for row in found:
                row[place] = convert(row[place], column, connection)
    return found


def selecting(rows: models.QuerySet[Any, Any]) -> Statement:
    """Compile a ``values_list``."""
    compiler: Any = rows.query.get_compiler(rows.db)
    try:
        sql, params = compiler.as_sql()
    except EmptyResultSet:
        return Statement("", columns=())
    locks = rows.query.select_for_update and compiler.connection.features.has_select_for_update
    return Statement(sql, params, _columns([column for column, *_ in compiler.select], compiler), locks)


def loading(rows: models.QuerySet[Any]) -> Statement:
    """Compile a query for whole instances of a model, with their annotations."""
    model, using, added = rows.model, rows.db, list(rows.query.annotation_select)
    names = [field.attname for field in model._meta.concrete_fields]

    def instance(row: Sequence[Any]) -> Any:
        made = model.from_db(using, names, row[: len(names)])
        vars(made).update(zip(added, row[len(names) :], strict=True))
        return made

    return selecting(rows.values_list(*names, *added))._replace(make=instance)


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
    [(sql, params)] = compiler.as_sql()
    if not returning:
        return Statement(sql, params)
    columns = [options.get_field(name).get_col(options.db_table) for name in returning]
    shown = [compiler.compile(column) for column in columns]
    if or_update or not settings.USE_TZ:  # an old instant may be unreadable, and local time is ambiguous
        shown = [column.select_format(compiler, *each) for column, each in zip(columns, shown, strict=True)]
    return Statement(
        f"{sql} RETURNING {', '.join(text for text, _ in shown)}", params, _columns(columns, compiler)
    )


def _columns(expressions: Sequence[Any], compiler: Any) -> list[_Column]:
    return [(each, each.get_db_converters(compiler.connection)) for each in expressions]


# Placeholders.

#: Stands in the SQL for the parameters of a list, whose number differs from call to call.
_MANY = "\0"

#: What every driver takes as it is.
_PLAIN = frozenset({str, int, float, bool})


class _Microseconds(models.BigIntegerField):
    """Converts a timedelta. As PostgreSQL's interval, a day of it might have 23 hours."""

    def get_prep_value(self, value: timedelta) -> int:
        return value // timedelta(microseconds=1)


#: The field that converts each type of value, the narrower type first.
_FIELDS: dict[type, models.Field[Any, Any]] = {
    bool: models.BooleanField(),
    int: models.BigIntegerField(),
    float: models.FloatField(),
    str: models.TextField(),
    UUID: models.UUIDField(),
    datetime: InstantField(),
    timedelta: _Microseconds(),
}


class _Slot(models.Expression):
    """Stands for the value with this number, or for a list of ``many``."""

    def __init__(self, number: int, kind: type, many: bool = False) -> None:
        super().__init__(_FIELDS[_kind(kind) or kind])
        self.number, self.many, self.plain = number, many, kind in _PLAIN and not many

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return f"({_MANY})" if self.many else "%s", (self,)


@cache
def _kind(given: type) -> type | None:
    """Return the type as which a single value is sent, or None if it is no single value."""
    return next((kind for kind in (*_FIELDS, NoneType) if issubclass(given, kind)), None)


def _shape(given: Any, values: list[Any]) -> Hashable:
    """Add an argument's values to ``values``, and return the rest of it: all that the SQL depends on."""
    kind: type = type(given)
    if _kind(kind):
        values.append(given)
        return kind
    if isinstance(given, dict):
        shapes: tuple[Any, ...] = tuple(map(type, given.values()))
        if all(map(_kind, shapes)):  # a row: this saves each enqueue thirty calls
            values += given.values()
        else:
            shapes = tuple([_shape(each, values) for each in given.values()])
        return "dict", tuple(given), shapes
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


def _slot(number: int, kind: type) -> models.Expression | None:
    if kind is NoneType:
        return None
    if kind is clock.Now:
        return clock.STATEMENT
    return clock.Later(_Slot(number, kind)) if kind is timedelta else _Slot(number, kind)


def _slots(shape: Any, numbers: Iterator[int]) -> Any:
    """Return an argument of this shape, with placeholders for its values."""
    match shape:
        case type():
            return _slot(next(numbers), shape)
        case ("many", kind):
            return _Slot(next(numbers), kind, many=True)
        case ("dict", names, shapes):
            return {name: _slots(each, numbers) for name, each in zip(names, shapes, strict=True)}
        case ("list", shapes):
            return [_slots(each, numbers) for each in shapes]
    return shape
