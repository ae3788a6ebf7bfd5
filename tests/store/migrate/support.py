"""A database of a test's own at some migration, and sessions that get in the way there."""

from __future__ import annotations

import io
import pkgutil
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from django.core.management import call_command
from django.db import connection, connections

from django_backwave import migrations

SQUASHED = "squashed_0001_to_0030"
MIGRATION_NAMES = sorted({module.name for module in pkgutil.iter_modules(migrations.__path__)} - {SQUASHED})
OLD_ALIAS = "old"


@contextmanager
def extra_alias(name, like, **changes):
    """Give one more connection, with the settings of another one."""
    connections[name] = connections[like].copy(name)
    connections[name].settings_dict |= changes
    try:
        yield name
    finally:
        connections[name].close()
        del connections[name]


@contextmanager
def database_at(migration):
    """Give the alias `OLD_ALIAS` for a new database that has been migrated that far."""
    if connection.vendor == "sqlite":
        with TemporaryDirectory() as folder, extra_alias(OLD_ALIAS, "default", NAME=f"{folder}/old"):
            migrate(migration)
            yield f"{folder}/old"
        return
    name = f"{connection.settings_dict['NAME']}_old"
    query_value("default", f"DROP DATABASE IF EXISTS {name}")
    query_value(
        "default", f"CREATE DATABASE {name} {'CHARACTER SET utf8mb4' * (connection.vendor == 'mysql')}"
    )
    try:
        with extra_alias(OLD_ALIAS, "default", NAME=name):
            migrate(migration)
            yield name
    finally:
        query_value("default", f"DROP DATABASE {name} {'(FORCE)' * (connection.vendor == 'postgresql')}")


def migrate(*target, using=OLD_ALIAS, **options):
    """Run `migrate` for this app, and return what it printed."""
    printed = io.StringIO()
    options = {"stdout": printed, "skip_checks": True, **options}
    call_command("migrate", "django_backwave", *target, database=using, **options)
    return printed.getvalue()


def query_value(using, sql):
    """Run a statement, and return its first value."""
    with connections[using].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


@contextmanager
def open_reader(table="django_backwave_job"):
    """Read a table as a backup does, and keep the transaction open. Give the id of the session."""
    postgres = connection.vendor == "postgresql"
    with extra_alias("reader", OLD_ALIAS):
        query_value("reader", "BEGIN ISOLATION LEVEL REPEATABLE READ" if postgres else "BEGIN")
        query_value("reader", f"SELECT COUNT(*) FROM {table}")  # noqa: S608
        yield query_value("reader", "SELECT pg_backend_pid()" if postgres else "SELECT CONNECTION_ID()")
