"""Garbage for each kind of column, and its write into a row as from a database prompt."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from django.db import DatabaseError, connection, models, transaction
from django.db.models import Model

from django_backwave.models.fields import InstantField, JSONTextField
from tests.client.arguments import malformed_tags

EARLIER = datetime(2020, 1, 1, tzinfo=UTC)
DEEPLY_NESTED_JSON = "[" * 100_000
TEXTS = ["''", "' '", "'{'", "'💥'", "'''; DROP TABLE jobs; --'"]
PAYLOADS = [
    *TEXTS,
    "'null'",
    "'[]'",
    "'7'",
    "'NaN'",
    """'{"args":1,"kwargs":{}}'""",
    """'{"args":[],"kwargs":[]}'""",
    """'{"args":[]}'""",
    """'{"args":[1e999],"kwargs":{}}'""",
    r"""'{"args":["\\ud800"],"kwargs":{}}'""".replace("\\\\", "\\"),
    r"""'{"args":["\\u0000"],"kwargs":{}}'""".replace("\\\\", "\\"),
    f"'{DEEPLY_NESTED_JSON}'",
    # No more, or a column would have more values than there are laps.
    # tests/client/arguments tries each by itself.
    f"""'{{"args":[{",".join(malformed_tags.TAGS)}],"kwargs":["typed/1",{{}}]}}'""",
    f"'{malformed_tags.PAYLOADS[-1]}'",
    f"""'{{"args":[{"9" * 5000}],"kwargs":{{}}}}'""",
]
NUMBERS = ["-1", "0", "2147483647"]
FLOATS = ["-1", "0", "1e-300", "1e300", "-1e300"]
INSTANTS = ["'0001-01-01 00:00:00'", "'9999-12-31 23:59:59.999999'"]

#: What only one vendor takes, by kind of column. SQLite's columns hold values of any type.
VENDOR_LITERALS = {
    "postgresql": {
        "instants": [
            "'-infinity'",
            "'infinity'",
            "'4713-01-01 00:00:00 BC'",
            "'0001-01-01 00:00:00 BC'",
            "'10000-01-01'",
            "'294276-12-31'",
        ],
        "floats": ["'NaN'", "'Infinity'", "'-Infinity'"],
    },
    "sqlite": {
        "floats": ["9e999", "-9e999", "'many'", "x'ff'"],
        "numbers": ["9223372036854775807", "'many'", "1.5", "x'35'"],
        "instants": ["5", "1.5", "'never'", "x'ff'", "'2020-02-31 00:00:00'", "'0000-01-01 00:00:00'"],
        "texts": ["x'ff'", "CAST(x'ff' AS TEXT)", "5"],
        "payload": ["x'ff'", "CAST(x'ff' AS TEXT)", "5"],
    },
    "mysql": {
        "instants": ["'1000-01-01 00:00:00'", "'0000-00-00 00:00:00'", "'2020-00-01 00:00:00'"],
        "numbers": ["4294967295"],
    },
}

#: What is written, by kind of field; and the vendor's own, by their names in ``VENDOR_LITERALS``.
KINDS = {
    InstantField: (INSTANTS, "instants"),
    JSONTextField: ([*PAYLOADS, "'{}'", "'[1]'", "'[[]]'"], "payload"),
    models.FloatField: (FLOATS, "floats"),
    models.BooleanField: (["FALSE", "NULL", "7"], "numbers"),
    models.IntegerField: (NUMBERS, "numbers"),
    models.Field: (TEXTS, "texts"),
}


def corrupt_literals_for(field):
    values, own = next(each for kind, each in KINDS.items() if isinstance(field, kind))
    return [*values, *VENDOR_LITERALS[connection.vendor].get(own, ())]


def write_literal(model: type[Model], pk: Any, column: str, literal: str) -> bool:
    """Write a literal into a column of a row; False if the database itself keeps that out."""
    quote = connection.ops.quote_name
    key = model._meta.pk
    table, address = quote(model._meta.db_table), quote(key.column)
    literal = literal.replace("%", "%%")
    sql = f"UPDATE {table} SET {quote(column)} = {literal} WHERE {address} = %s"  # noqa: S608 - all of it is ours
    with connection.cursor() as cursor:
        if connection.vendor == "mysql":
            cursor.execute("SET SESSION sql_mode = ''")
        try:
            with transaction.atomic():
                cursor.execute(sql, [key.get_db_prep_value(pk, connection)])
        except DatabaseError:
            return False
        finally:
            if connection.vendor == "mysql":
                cursor.execute("SET SESSION sql_mode = 'STRICT_TRANS_TABLES'")
    return True
