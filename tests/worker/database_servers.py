"""Servers of these tests' own, that they may stop or hide: an alias here, and the environment of a worker."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.core.management import call_command
from django.db import connections

from django_backwave.models import Job
from tests.support.databases import parse_url
from tests.support.optional_programs import require_program
from tests.support.ports import free_port
from tests.support.postgres_server import UNPRIVILEGED_USER, PostgresServer
from tests.support.processes import Process

SERVER_ALIAS = "own_server"


@contextmanager
def alias_on(server: PostgresServer, alias: str) -> Iterator[str]:
    """Make an alias for an empty database of ours on a server."""
    connection = connections["default"].copy(alias)
    connection.settings_dict = connection.settings_dict | parse_url(server.url("postgres"))
    connections[alias] = connection
    try:
        if not connection.introspection.table_names():
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
        Job.objects.using(alias).all().delete()
        yield alias
    finally:
        connections[alias].close()
        del connections[alias]


def server_environment(server: PostgresServer, port: int | None = None) -> dict[str, str]:
    """Return what makes that database a worker's; ``port``: of a proxy before the server."""
    url = server.url("postgres")
    if port is not None:
        url = url.replace(f":{urlsplit(url).port}/", f":{port}/")
    return {"BACKWAVE_TEST_DATABASE_URL": url, "BACKWAVE_TEST_DATABASE_NAME": "postgres"}


def query_column(alias: str, sql: str) -> list[Any]:
    """Run a statement, and return the first column of its rows."""
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


PGBOUNCER = """
[databases]
postgres = host=127.0.0.1 port={server.port} user=postgres password={server.password} pool_size={size}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
query_wait_timeout = {wait}
ignore_startup_parameters = {ignored}
"""


@contextmanager
def pgbouncer(
    server: PostgresServer,
    folder: Path,
    *,
    ignored: str,
    mode: str = "transaction",
    size: int = 1,
    wait: int = 120,
) -> Iterator[int]:
    """Run a PgBouncer with so many sessions before a server, and give its port.

    ``wait``: seconds after which it gives up a query that has got no session.
    """
    program = require_program("pgbouncer")
    file, port = folder / "pgbouncer.ini", free_port()
    address = urlsplit(server.url("postgres"))
    file.write_text(
        PGBOUNCER.format(server=address, port=port, ignored=ignored, mode=mode, size=size, wait=wait)
    )
    user = ["-u", UNPRIVILEGED_USER] if os.geteuid() == 0 else []
    process = Process([program, *user, str(file)], dict(os.environ))
    try:
        process.wait_for("process up")
        yield port
    finally:
        process.end()
