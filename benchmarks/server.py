"""Create and drop benchmark databases on PostgreSQL and MariaDB, and check that brokers are reachable."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql
from psycopg import sql

from benchmarks import cpu
from tests.support.postgres_server import PostgresServer

# The durability settings repeat PostgreSQL's defaults, to be explicit. `max_wal_size` is raised, or
# checkpoints would slow some runs and not others.
DURABLE_CONFIG = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
port = {port}
max_connections = 300
fsync = on
synchronous_commit = on
full_page_writes = on
shared_buffers = 256MB
max_wal_size = 4GB
"""
REPORTED_SETTINGS = (
    "server_version",
    "fsync",
    "synchronous_commit",
    "full_page_writes",
    "shared_buffers",
    "max_wal_size",
    "autovacuum",
)


class PostgresDatabases:
    """Makes databases on one server, and drops those it made."""

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self._prefix = f"backwave_bench_{secrets.token_hex(3)}"
        self._templates: dict[str, str] = {}
        self._created_count = 0

    def url(self, name: str) -> str:
        """Return the URL of a database."""
        return f"{self._url}/{name}"

    def settings(self) -> dict[str, str]:
        """Return the server's version and durability settings."""
        with self._admin_connection() as connection:
            return {name: connection.execute(f"SHOW {name}").fetchone()[0] for name in REPORTED_SETTINGS}

    def pid(self) -> int | None:
        """Return the postmaster's pid, or None if the server is not a visible local process."""
        with self._admin_connection() as connection, suppress(OSError):
            backend, port = connection.execute("SELECT pg_backend_pid(), inet_client_port()").fetchone()
            # The pid could belong to an unrelated local process. A backend's title has its client's port.
            if f"({port})".encode() in Path(f"/proc/{backend}/cmdline").read_bytes():
                return cpu.parent_pid(backend)
        return None

    def template(self, key: str) -> str | None:
        """Return the database that was prepared for `key`, or None."""
        return self._templates.get(key)

    def save_template(self, name: str, key: str) -> None:
        """Keep a database as the template for `key`."""
        self._templates[key] = name

    def create(self, *, template: str | None = None) -> str:
        """Create a database, empty or as a copy, and return its name."""
        self._created_count += 1
        name = f"{self._prefix}_{self._created_count}"
        with self._admin_connection() as connection:
            copied = sql.SQL(" TEMPLATE {}").format(sql.Identifier(template)) if template else sql.SQL("")
            connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)) + copied)
        return name

    def drop(self, name: str) -> None:
        """Drop a database, whoever is still connected to it."""
        with self._admin_connection() as connection:
            connection.execute(
                sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name))
            )

    def drop_all(self) -> None:
        """Drop all databases that this object created, including those of failed runs."""
        with suppress(psycopg.OperationalError), self._admin_connection() as connection:
            pattern = self._prefix.replace("_", "\\_") + "%"
            rows = connection.execute("SELECT datname FROM pg_database WHERE datname LIKE %s", [pattern])
            for (name,) in rows.fetchall():
                self.drop(name)

    def _admin_connection(self) -> psycopg.Connection:
        return psycopg.connect(self.url("postgres"), autocommit=True)


class MariaDB:
    """Makes databases on a server of MariaDB or MySQL. A database that its URL names is left alone."""

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)._replace(path="", query="").geturl()

    def settings(self) -> dict[str, str]:
        """Return the server's version and durability settings."""
        names = ("version", "innodb_flush_log_at_trx_commit", "log_bin", "innodb_buffer_pool_size")
        return {name: str(self._fetch_one(f"SELECT @@{name}")[0]) for name in names}

    def pid(self) -> int | None:
        """Return the server's pid, or None if it is not a visible local process."""
        host, file = self._fetch_one("SELECT @@hostname, @@pid_file")
        with suppress(OSError):
            return int(Path(file).read_text()) if host == socket.gethostname() else None
        return None

    @contextmanager
    def temporary_database(self) -> Iterator[str]:
        """Yield the URL of an empty database, and drop it."""
        name = f"backwave_bench_{secrets.token_hex(6)}"
        self._fetch_one(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
        try:
            yield f"{self._url}/{name}"
        finally:
            self._fetch_one(f"DROP DATABASE {name}")

    def _fetch_one(self, statement: str) -> tuple:
        with connect_mysql(self._url) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()


def connect_mysql(url: str) -> pymysql.Connection:
    """Connect the harness to MariaDB with PyMySQL. The measured processes use mysqlclient."""
    parts = urlsplit(url)
    return pymysql.connect(
        host=parts.hostname,
        port=parts.port or 3306,
        user=unquote(parts.username or ""),
        password=unquote(parts.password or ""),
        database=parts.path.removeprefix("/") or None,
        autocommit=True,
    )


@contextmanager
def postgres_databases(url: str | None) -> Iterator[PostgresDatabases]:
    """Yield the databases of the server at `url`, or of a server of our own."""
    if url:
        databases = PostgresDatabases(url)
        try:
            yield databases
        finally:
            databases.drop_all()
        return
    server = PostgresServer(DURABLE_CONFIG)
    try:
        server.start()
        yield PostgresDatabases(server.url("").rstrip("/"))
    finally:
        server.remove()


def is_reachable(url: str) -> bool:
    """Return whether something listens where `url` points to."""
    parts = urlsplit(url)
    with suppress(OSError), socket.create_connection((parts.hostname, parts.port), timeout=2):
        return True
    return False
