"""A database server on a host. The project's user owns one database, and has no other rights."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pymysql

from tests.stress.clusters.haproxy_cluster import query_value
from tests.stress.clusters.machines import Machine, find_program
from tests.stress.network.hosts import SERVER, Host
from tests.support.postgres_server import CONFIGURATION, PostgresServer


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseServer:
    """``settings`` is for DATABASES, ``connect`` gives a superuser's connection with autocommit."""

    host: Host
    settings: dict[str, Any]
    connect: Callable[[], Any]
    statements: str  # the query for the statements that run

    @contextmanager
    def cursor(self) -> Iterator[Any]:
        """Give a cursor on a new connection, which no fault touches."""
        with self.host.inside():
            connection = self.connect()
        with closing(connection), connection.cursor() as cursor:
            yield cursor

    def column(self, sql: str) -> list[Any]:
        """Return the first column of a query's rows."""
        with self.cursor() as cursor:
            cursor.execute(sql)
            return [row[0] for row in cursor.fetchall()]


@contextmanager
def postgres(host: Host, folder: Path) -> Iterator[DatabaseServer]:
    """Run PostgreSQL. The project has the options that docs/deploying.md advises."""
    access = folder / "pg_hba.conf"
    access.write_text("host all all all trust\n")
    access.chmod(0o644)
    server = PostgresServer(f"{CONFIGURATION}listen_addresses = '*'\nhba_file = '{access}'\n")
    try:
        with host.inside():
            server.start()
            with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
                connection.execute("CREATE USER shop")
                connection.execute("CREATE DATABASE shop OWNER shop")
        yield DatabaseServer(
            host=host,
            settings=_database_settings("postgresql", server.port, connect_timeout=5),
            connect=lambda: psycopg.connect(server.url("shop"), autocommit=True),
            statements="SELECT query FROM pg_stat_activity WHERE state = 'active'",
        )
    finally:
        server.remove()


@contextmanager
def mariadb(host: Host, folder: Path) -> Iterator[DatabaseServer]:
    """Run MariaDB."""
    machine, port = Machine(folder / "mariadb", unprivileged=True), 3306
    # A server that starts deletes the temporary tables that it finds, whosever they are.
    folders = (f"--datadir={machine.data}", f"--tmpdir={machine.folder}")
    options = ("--no-defaults", *folders, "--innodb-log-file-size=16M")
    root = {"host": "127.0.0.1", "port": port, "user": "root", "autocommit": True}
    try:
        with host.inside():
            install = find_program("mariadb-install-db", "mariadb-server")
            machine.run(install, *options, "--auth-root-authentication-method=normal", "--skip-test-db")
            server = find_program("mariadbd", "mariadb-server")
            machine.start(server, *options, f"--socket={machine.folder}/socket", "--skip-name-resolve")
            machine.wait_until(lambda: query_value(port, "SELECT 1"))
            with pymysql.connect(**root) as connection, connection.cursor() as cursor:
                cursor.execute("CREATE DATABASE shop CHARACTER SET utf8mb4")
                cursor.execute("CREATE USER shop")
                cursor.execute("GRANT ALL ON shop.* TO shop")
        yield DatabaseServer(
            host=host,
            settings=_database_settings("mysql", port, charset="utf8mb4"),
            connect=lambda: pymysql.connect(**root, database="shop"),
            statements="SELECT info FROM information_schema.processlist WHERE info IS NOT NULL",
        )
    finally:
        machine.end()


def _database_settings(engine: str, port: int, **options: object) -> dict[str, Any]:
    where = {"NAME": "shop", "USER": "shop", "HOST": SERVER, "PORT": port}
    return {"ENGINE": f"django.db.backends.{engine}", **where, "OPTIONS": options}
