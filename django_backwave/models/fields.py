"""Fields that behave the same on every database: exact strings, timestamps in UTC, JSON stored as text."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import ExpressionWrapper, F, OrderBy
from django.db.models.expressions import Combinable

from django_backwave.base.timestamps import to_project_datetime, to_utc
from django_backwave.core.text.jsontext import decode_json, encode_json, escape_surrogates

# Fields are generic for type checkers, but can't be subscripted at run time.
if TYPE_CHECKING:
    _Field = models.Field[Any, Any]
    _CharField = models.CharField[str | Combinable, str]
    _TextField = models.TextField[str | Combinable, str]
    _AnyTextField = models.TextField[Any, Any]
    _DateTimeField = models.DateTimeField[Any, Any]
else:
    _Field = object
    _CharField = models.CharField
    _TextField = models.TextField
    _AnyTextField = models.TextField
    _DateTimeField = models.DateTimeField


def _binary_collation(connection: BaseDatabaseWrapper) -> str | None:
    """Return the collation that compares byte for byte, trailing spaces included."""
    if connection.vendor == "mysql":
        is_mariadb = getattr(connection, "mysql_is_mariadb", False)
        return "utf8mb4_nopad_bin" if is_mariadb else "utf8mb4_0900_bin"
    # On PostgreSQL use "C". Its other collations follow language rules, which is slower and varies by server.
    return "C" if connection.vendor == "postgresql" else None


class _ExactCollationMixin(_Field):
    """Gives a text column the vendor's byte-wise collation."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        """Add the vendor's byte-wise collation to the column's type."""
        return {**super().db_parameters(connection), "collation": _binary_collation(connection)}


#: Marks a value in ``dumpdata`` output as JSON-encoded, to distinguish it from a plain string.
_DUMP_PREFIX = "$json:"

_NOT_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")


class _DumpableTextMixin(_ExactCollationMixin):
    """Lets ``dumpdata`` write any string, by JSON-encoding strings that XML can't represent."""

    def value_to_string(self, obj: models.Model) -> str:
        """Return the text for a dump."""
        text = super().value_to_string(obj)
        return (
            _DUMP_PREFIX + json.dumps(text)
            if text.startswith(_DUMP_PREFIX) or _NOT_IN_XML.search(text)
            else text
        )

    def to_python(self, value: Any) -> Any:
        """Decode what ``dumpdata`` has written."""
        if isinstance(value, str) and value.startswith(f'{_DUMP_PREFIX}"'):
            with suppress(ValueError):
                return json.loads(value.removeprefix(_DUMP_PREFIX))
        return super().to_python(value)

    def get_prep_value(self, value: Any) -> Any:
        """Leave strings unchanged. Django would pass them through ``to_python``, which decodes dumps."""
        return value if isinstance(value, str) else super().get_prep_value(value)


class ExactCharField(_DumpableTextMixin, _CharField):
    """A CharField that compares byte for byte: "order:A" differs from "order:a", and "x" from "x "."""


class ExactTextField(_DumpableTextMixin, _TextField):
    """A TextField that stores any text, whatever the database's default character set."""


class JSONTextField(_ExactCollationMixin, _AnyTextField):
    """A JSON value, stored as text exactly as it was encoded.

    Native JSON column types alter values: jsonb turns 1e22 into an integer and reorders keys, and MySQL
    rounds numbers. A job's arguments must be read back unchanged.
    """

    def from_db_value(self, value: str | None, *_: object) -> Any:
        """Decode the stored JSON. Invalid JSON is returned as ``BrokenJSON``, so the row stays readable."""
        try:
            return None if value is None else decode_json(value)
        except RecursionError, TypeError, ValueError:
            return BrokenJSON(value)

    def get_prep_value(self, value: Any) -> str | None:
        """Encode a value as JSON. An ``EncodedJSON`` string is already encoded, and is stored unchanged."""
        if value is None or isinstance(value, EncodedJSON):
            return value
        return escape_surrogates(encode_json(value))

    def to_python(self, value: Any) -> Any:
        """Decode a value from a ``dumpdata`` file. Older dumps hold plain values, which are kept."""
        is_dumped = isinstance(value, str) and value.startswith(_DUMP_PREFIX)
        return decode_json(value.removeprefix(_DUMP_PREFIX)) if is_dumped else value

    def value_to_string(self, obj: models.Model) -> Any:
        """Give ``dumpdata`` a string, because its XML format accepts only strings."""
        return _DUMP_PREFIX + escape_surrogates(encode_json(self.value_from_object(obj)))


class EncodedJSON(str):
    """A string of JSON that is already validated and encoded, and is stored unchanged."""

    __slots__ = ()


def safe_timestamp_sql(sql: str, vendor: str = "postgresql") -> str:
    """Wrap an SQL timestamp expression so that its value always fits a Python datetime.

    PostgreSQL's infinities and distant years are clamped. Invalid values on SQLite and MySQL become NULL.
    Otherwise one such value would fail the whole query.
    """
    if vendor == "postgresql":
        bounded = f"LEAST(GREATEST({sql}, '0001-01-02Z'::timestamptz), '9999-12-30Z'::timestamptz)"
        return f"CASE WHEN {sql} IS NOT NULL THEN {bounded} END"  # LEAST and GREATEST ignore NULL
    if vendor == "sqlite":
        # Without a modifier such as '+0 days', SQLite's date() returns the 31st of February unchanged.
        day = f"date({sql}, '+0 days') = substr({sql}, 1, 10)"
        is_valid = f"typeof({sql}) = 'text' AND substr({sql}, 1, 4) > '0000' AND {day}"
    else:
        is_valid = f"YEAR({sql}) > 0 AND MONTH({sql}) > 0 AND DAYOFMONTH({sql}) > 0"
    return f"CASE WHEN {is_valid} THEN {sql} END"


def timestamp_order(name: str, *, descending: bool = False) -> OrderBy:
    """Order by a timestamp column so that its index is used, even if ``values_list`` selects the column.

    Django would otherwise order by the selected expression, which ``safe_timestamp_sql`` has wrapped.
    """
    return OrderBy(ExpressionWrapper(F(name), output_field=InstantField()), descending=descending)


def select_raw_text(name: str) -> ExpressionWrapper[F]:
    """Select a column as the text that is stored, without decoding its JSON."""
    return ExpressionWrapper(F(name), output_field=models.TextField())


class BrokenJSON(EncodedJSON):
    """Invalid JSON found in a JSON column, which only a manual edit can cause."""

    __slots__ = ()


class InstantField(_DateTimeField):
    """A DateTimeField whose column holds UTC, whatever USE_TZ and TIME_ZONE say.

    Values that are read follow Django's convention: aware with USE_TZ, otherwise naive in TIME_ZONE.
    Values that are written may be naive or aware. An aware value is unambiguous under both settings.
    """

    def get_prep_value(self, value: Any) -> Any:
        """Convert a datetime, a date or a date string to an aware datetime in UTC."""
        value = self.to_python(models.Field.get_prep_value(self, value))
        return to_utc(value) if isinstance(value, datetime) else value

    def get_db_prep_value(self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False) -> Any:
        """Pass UTC to the database: as an aware value to PostgreSQL, and as a naive string to the others."""
        if not prepared:
            value = self.get_prep_value(value)
        if not isinstance(value, datetime) or connection.vendor == "postgresql":
            return value
        return str(value.replace(tzinfo=None))

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        """Wrap the selected column, so that a timestamp that Python can't represent doesn't fail the query.

        On PostgreSQL without USE_TZ, also select it in UTC, because local time is ambiguous when DST ends.
        """
        vendor = compiler.connection.vendor
        shown = safe_timestamp_sql(sql, vendor)
        params = tuple(params) * shown.count(sql)
        if vendor == "postgresql" and not settings.USE_TZ:
            return f"(({shown}) AT TIME ZONE 'UTC')", params
        return shown, params

    def from_db_value(self, value: datetime | None, *context: Any) -> datetime | None:
        """Interpret the column's value as UTC. Without USE_TZ, convert it to naive local time."""
        if value is None:
            return None
        connection = context[-1]
        if connection.vendor == "postgresql" and settings.USE_TZ:
            return value.astimezone(UTC)
        value = value.replace(tzinfo=UTC)  # whatever zone the backend assumed, the column is UTC
        return value if settings.USE_TZ else to_project_datetime(value)
