"""Fields that mean the same on every database: exact text, instants in UTC, JSON kept as text."""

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

from django_backwave.base.timestamps import for_users, to_utc
from django_backwave.core.jsontext import decode_json, encode_json

# Type checkers know fields as generic in what is set and what is got; at run time they are not.
if TYPE_CHECKING:
    _Field = models.Field[Any, Any]
    _CharField = models.CharField[str | Combinable, str]
    _TextField = models.TextField[str | Combinable, str]
    _AnyTextField = models.TextField[Any, Any]
    _DateTimeField = models.DateTimeField[Any, Any]
else:
    _Field = object
    _CharField, _TextField, _AnyTextField = models.CharField, models.TextField, models.TextField
    _DateTimeField = models.DateTimeField


def _exact_collation(connection: BaseDatabaseWrapper) -> str | None:
    """Return the collation that compares byte for byte, trailing spaces included."""
    if connection.vendor == "mysql":
        is_mariadb = getattr(connection, "mysql_is_mariadb", False)
        return "utf8mb4_nopad_bin" if is_mariadb else "utf8mb4_0900_bin"
    # PostgreSQL's other collations order by language rules, which is slower and differs by server.
    return "C" if connection.vendor == "postgresql" else None


class _Exact(_Field):
    """Gives a text column the vendor's byte-wise collation."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        """Add the vendor's byte-wise collation to the column's type."""
        return {**super().db_parameters(connection), "collation": _exact_collation(connection)}


#: Tells JSON text in a dump from a value that is a string.
_DUMPED = "$json:"

_NOT_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")


class _AnyText(_Exact):
    """Lets ``dumpdata`` write any text: as JSON, if XML has no way to spell it."""

    def value_to_string(self, obj: models.Model) -> str:
        """Return the text for a dump."""
        text = super().value_to_string(obj)
        return _DUMPED + json.dumps(text) if text.startswith(_DUMPED) or _NOT_IN_XML.search(text) else text

    def to_python(self, value: Any) -> Any:
        """Decode what ``dumpdata`` has written."""
        if isinstance(value, str) and value.startswith(f'{_DUMPED}"'):
            with suppress(ValueError):
                return json.loads(value.removeprefix(_DUMPED))
        return super().to_python(value)

    def get_prep_value(self, value: Any) -> Any:
        """Keep text as it is: Django would pass it through ``to_python``."""
        return value if isinstance(value, str) else super().get_prep_value(value)


class ExactCharField(_AnyText, _CharField):
    """A CharField that never merges "order:A" and "order:a", nor "x" and "x "."""


class ExactTextField(_AnyText, _TextField):
    """A TextField that stores any text, whatever the database's default character set."""


class JSONTextField(_Exact, _AnyTextField):
    """A JSON value, stored as the very text that was encoded.

    Databases' own JSON types change what they store: jsonb turns 1e22 into an integer and reorders
    keys, MySQL rounds numbers. A job's arguments must come out as they went in.
    """

    def from_db_value(self, value: str | None, *_: object) -> Any:
        """Decode the stored text; if it is not JSON, return it unchanged, or it would hide its row."""
        try:
            return None if value is None else decode_json(value)
        except (RecursionError, TypeError, ValueError):
            return BrokenJSON(value)

    def get_prep_value(self, value: Any) -> str | None:
        """Encode a value; text already encoded comes as ``EncodedJSON`` and is kept as it is."""
        if value is None or isinstance(value, EncodedJSON):
            return value
        return encode_json(value)

    def to_python(self, value: Any) -> Any:
        """Decode what ``dumpdata`` has written. Older dumps have the value itself."""
        is_dumped = isinstance(value, str) and value.startswith(_DUMPED)
        return decode_json(value.removeprefix(_DUMPED)) if is_dumped else value

    def value_to_string(self, obj: models.Model) -> Any:
        """Give ``dumpdata`` text, because its XML format takes nothing else."""
        return _DUMPED + encode_json(self.value_from_object(obj))


class EncodedJSON(str):
    """JSON text that was checked and encoded before."""

    __slots__ = ()


def readable(sql: str, vendor: str = "postgresql") -> str:
    """Return SQL that reads an instant as a value that a datetime can hold.

    PostgreSQL's infinities and distant years are clamped. Invalid values on SQLite and MySQL become NULL.
    Otherwise one such value would fail the whole query.
    """
    if vendor == "postgresql":
        bounded = f"LEAST(GREATEST({sql}, '0001-01-02Z'::timestamptz), '9999-12-30Z'::timestamptz)"
        return f"CASE WHEN {sql} IS NOT NULL THEN {bounded} END"  # those two ignore NULL
    if vendor == "sqlite":
        # A modifier, or SQLite gives the 31st of February back as it was written.
        day = f"date({sql}, '+0 days') = substr({sql}, 1, 10)"
        sound = f"typeof({sql}) = 'text' AND substr({sql}, 1, 4) > '0000' AND {day}"
    else:
        sound = f"YEAR({sql}) > 0 AND MONTH({sql}) > 0 AND DAYOFMONTH({sql}) > 0"
    return f"CASE WHEN {sound} THEN {sql} END"


def by_instant(name: str, *, descending: bool = False) -> OrderBy:
    """Order by a column that the same query selects with ``values_list``, so that an index serves.

    Django would order by the selected expression, which ``readable`` has wrapped.
    """
    return OrderBy(ExpressionWrapper(F(name), output_field=InstantField()), descending=descending)


def as_text(name: str) -> ExpressionWrapper[F]:
    """Select a column as the text that is stored, without decoding its JSON."""
    return ExpressionWrapper(F(name), output_field=models.TextField())


class BrokenJSON(EncodedJSON):
    """Text in a JSON column that is not JSON: somebody has written it by hand."""

    __slots__ = ()


class InstantField(_DateTimeField):
    """A DateTimeField whose column holds UTC, whatever USE_TZ and TIME_ZONE say.

    In Python it follows Django's custom: aware values under USE_TZ, else naive ones in TIME_ZONE.
    Given values may be either; an aware one is exact under both settings.
    """

    def get_prep_value(self, value: Any) -> Any:
        """Turn any datetime, or text or date that means one, into an aware one in UTC."""
        value = self.to_python(models.Field.get_prep_value(self, value))
        return to_utc(value) if isinstance(value, datetime) else value

    def get_db_prep_value(self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False) -> Any:
        """Give the database UTC: PostgreSQL with its zone, the others as bare wall time."""
        if not prepared:
            value = self.get_prep_value(value)
        if not isinstance(value, datetime) or connection.vendor == "postgresql":
            return value
        return str(value.replace(tzinfo=None))

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        """Read what can be read; on PostgreSQL without USE_TZ as UTC: local time is ambiguous in autumn."""
        vendor = compiler.connection.vendor
        shown = readable(sql, vendor)
        params = tuple(params) * shown.count(sql)
        if vendor == "postgresql" and not settings.USE_TZ:
            return f"(({shown}) AT TIME ZONE 'UTC')", params
        return shown, params

    def from_db_value(self, value: datetime | None, *context: Any) -> datetime | None:
        """Read the column's wall time as UTC, then follow Django's custom."""
        if value is None:
            return None
        connection = context[-1]
        if connection.vendor == "postgresql" and settings.USE_TZ:
            return value.astimezone(UTC)
        value = value.replace(tzinfo=UTC)  # whatever zone the backend assumed, the column is UTC
        return value if settings.USE_TZ else for_users(value)
