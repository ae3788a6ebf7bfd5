"""New databases for the tests that read query plans, pages or statistics.

Such tests can't share the usual database. An earlier test's index pages survive its rollback and a VACUUM,
and its column statistics survive even a TRUNCATE. So the marker `fresh_database` gives a test its own copy of
a template, which is saved before the first test runs. On PostgreSQL, the copy has autovacuum off.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from django.db import connection

#: The empty template, and then the copies that are in use. The next copy is made of the last one.
_database_names: list[str] = []


@contextmanager
def saved_template() -> Iterator[None]:
    """Keep a copy of the database, which no test has used yet."""
    name = connection.settings_dict["NAME"]
    with _temporary_copy(name, f"{name}_fresh"):
        yield


@contextmanager
def use_fresh_database() -> Iterator[None]:
    """Point `default` at a new copy of the template.

    Within this block, further copies are made of that copy. So a module can fill a large table once.
    """
    previous, template = connection.settings_dict["NAME"], _database_names[-1]
    name = f"{template}_{len(_database_names)}"
    with _temporary_copy(template, name):
        _switch_to_database(name)
        try:
            _disable_autovacuum()
            yield
        finally:
            _switch_to_database(previous)


def require_fresh_database() -> None:
    """Fail a test that is about to measure the shared database."""
    assert len(_database_names) > 1, "A test that reads plans or statistics needs the marker fresh_database."


def _switch_to_database(name: str) -> None:
    connection.close()
    connection.settings_dict["NAME"] = name


def _disable_autovacuum() -> None:
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            tables = connection.introspection.table_names(cursor)
            cursor.execute(
                ";".join(f'ALTER TABLE "{each}" SET (autovacuum_enabled = off)' for each in tables)
            )


@contextmanager
def _temporary_copy(source: str, target: str) -> Iterator[None]:
    connection.close()  # PostgreSQL copies no database that has a session
    _drop_database(target)  # a run that was killed may have left it
    _COPY_BY_VENDOR[connection.vendor](source, target)
    _database_names.append(target)
    try:
        yield
    finally:
        _drop_database(_database_names.pop())


def _copy_sqlite(source: str, target: str) -> None:
    with closing(sqlite3.connect(source)) as original, closing(sqlite3.connect(target)) as copy:
        original.backup(copy)


def _copy_postgres(source: str, target: str) -> None:
    with connection._nodb_cursor() as cursor:
        cursor.execute(f'CREATE DATABASE "{target}" TEMPLATE "{source}"')


def _copy_mysql(source: str, target: str) -> None:
    """Copy each table, because MySQL has no templates."""
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"CREATE DATABASE `{target}` CHARACTER SET utf8mb4")
        cursor.execute(f"USE `{target}`")
        cursor.execute("SET foreign_key_checks = 0")
        cursor.execute(f"SHOW TABLES FROM `{source}`")
        for (table,) in cursor.fetchall():
            cursor.execute(f"SHOW CREATE TABLE `{source}`.`{table}`")
            cursor.execute(cursor.fetchone()[1])
            cursor.execute(f"INSERT INTO `{table}` SELECT * FROM `{source}`.`{table}`")  # noqa: S608


_COPY_BY_VENDOR = {"sqlite": _copy_sqlite, "postgresql": _copy_postgres, "mysql": _copy_mysql}


def _drop_database(name: str) -> None:
    if connection.vendor == "sqlite":
        for suffix in ("", "-wal", "-shm"):
            Path(name + suffix).unlink(missing_ok=True)
        return
    force = "WITH (FORCE)" if connection.vendor == "postgresql" else ""
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"DROP DATABASE IF EXISTS {connection.ops.quote_name(name)} {force}")
