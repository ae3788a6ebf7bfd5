"""Asks whether the database user may read or write a table.

A project that grants privileges per table has none on the tables that a migration has just added. So code
that runs in every project asks here before it reads the table of an optional feature.
"""

from django.db import DatabaseError, connections
from django.db.models import Model

from django_backwave.store.database.errors import is_missing_from_schema, lacks_privilege


def is_read_denied(model: type[Model], *, using: str) -> bool:
    """Whether the user lacks the privilege to read a model's table. A missing table is not denied."""
    return _is_denied(model, "SELECT", "SELECT 1 FROM {table} LIMIT 0", using)


def is_insert_denied(model: type[Model], *, using: str) -> bool:
    """Whether the user lacks the privilege to insert into a model's table. A missing table is not denied."""
    return _is_denied(model, "INSERT", "EXPLAIN INSERT INTO {table} () VALUES ()", using)


def _is_denied(model: type[Model], privilege: str, mysql_probe: str, using: str) -> bool:
    connection = connections[using]
    if connection.vendor == "sqlite":
        return False
    table = connection.ops.quote_name(model._meta.db_table)
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            # Ask the catalog, because a refused statement would end the transaction, and be logged.
            cursor.execute("SELECT NOT has_table_privilege(to_regclass(%s), %s)", [table, privilege])
            return bool(cursor.fetchone()[0])
        try:
            cursor.execute(mysql_probe.format(table=table))
        except DatabaseError as error:
            if not (lacks_privilege(error) or is_missing_from_schema(error)):
                raise
            return lacks_privilege(error)
    return False
