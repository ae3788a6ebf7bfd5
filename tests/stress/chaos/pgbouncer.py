"""A PgBouncer in session mode. When it is full, it takes every connection and holds the first query."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.stress.clusters.machines import find_program
from tests.support.ports import free_port
from tests.support.postgres_server import UNPRIVILEGED_USER, PostgresServer
from tests.support.processes import Process

# By default it would wait 15 seconds after each login that a fault has spoilt.
CONFIGURATION = """
[databases]
postgres = host=127.0.0.1 port={server.port} user=postgres password={server.password} pool_size={size}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = session
server_login_retry = 1
log_connections = 0
log_disconnections = 0
"""


@contextmanager
def pooler(server: PostgresServer, folder: Path, size: int) -> Iterator[int]:
    """Run one with so many connections before a server, and give its port."""
    file, port = folder / "pgbouncer.ini", free_port()
    file.write_text(CONFIGURATION.format(server=urlsplit(server.url("postgres")), port=port, size=size))
    user = ["-u", UNPRIVILEGED_USER] if os.geteuid() == 0 else []
    process = Process([find_program("pgbouncer", "pgbouncer"), *user, str(file)], dict(os.environ))
    try:
        process.wait_for("process up")
        yield port
    finally:
        process.end()
        (folder / "pgbouncer.log").write_text(str(process))
