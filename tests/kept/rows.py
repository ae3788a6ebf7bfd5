"""Writes a database as text and loads it again, in plain SQL that SQLite, PostgreSQL and MySQL all take."""

import json
import re

from django.apps import apps
from django.core.management.color import no_style
from django.db import connection

MODELS = [model for model in apps.get_app_config("django_backwave").get_models() if not model._meta.proxy]


def dump():
    """Return the rows of an SQLite database, one a line: its table, and the columns that are not null."""
    lines = []
    with connection.cursor() as cursor:
        for table in (model._meta.db_table for model in MODELS):
            cursor.execute(f"SELECT * FROM {table}")  # noqa: S608 - our own tables
            names = [column[0] for column in cursor.description]
            for row in cursor.fetchall():
                filled = {name: value for name, value in zip(names, row, strict=True) if value is not None}
                lines.append(json.dumps([table, filled], default=str) + "\n")
    # Tracebacks name the folders of whoever runs this.
    return re.sub(r'(?<=File \\")[^"]*/(?=tests/|django_backwave/)', "", "".join(lines))


def load(rows):
    """Insert such rows into tables of the schema that they were written in."""
    quote = connection.ops.quote_name
    with connection.cursor() as cursor:
        for table, row in rows:
            columns, marks = ", ".join(map(quote, row)), ", ".join(["%s"] * len(row))
            cursor.execute(f"INSERT INTO {table} ({columns}) VALUES ({marks})", [*row.values()])  # noqa: S608
        tables = {table for table, _ in rows}
        filled = [model for model in MODELS if model._meta.db_table in tables]
        for sql in connection.ops.sequence_reset_sql(no_style(), filled):
            cursor.execute(sql)
