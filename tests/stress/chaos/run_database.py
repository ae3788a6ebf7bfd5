"""The database of a run: a server or a file of its own, so that its faults disturb nobody else."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.stress.chaos.pgbouncer import pooler
from tests.support.postgres_server import CONFIGURATION, PostgresServer
from tests.support.processes import wait_until
from tests.support.tcp_proxy import Proxy

#: The usual limit of a server, so that the monkey fills it quickly.
CROWDED = CONFIGURATION + "max_connections = 100\n"


class RunDatabase:
    """Where the tables are, and how the processes reach them; ``server`` is None on SQLite."""

    def __init__(
        self, folder: Path, server: PostgresServer | None, proxies: list[Proxy], settings: str, pool: int
    ) -> None:
        self.settings = settings
        self.folder = folder
        self.server = server
        self.proxies = proxies
        self.pool = pool

    @property
    def file(self) -> Path:
        """The database's file, on SQLite."""
        return self.folder / "chaos.sqlite3"

    def environment(self, seat: int) -> dict[str, str]:
        """Return what a process needs to know beside `child_environment`; each seat has its own proxy."""
        environment = {
            "DJANGO_SETTINGS_MODULE": self.settings,
            "BACKWAVE_CHAOS_FOLDER": str(self.folder),
            "PYTHONPATH": str(Path(__file__).resolve().parents[3]),
        }
        if self.server is not None and self.proxies:
            url, port = self.server.url("postgres"), self.proxies[seat].port
            environment["BACKWAVE_TEST_DATABASE_URL"] = url.replace(f":{self.server.port}/", f":{port}/")
            if self.pool and seat == 0:
                environment["BACKWAVE_CHAOS_DIRECT"] = url
        return environment

    @contextmanager
    def locked(self, while_busy: Callable[[], object]) -> Iterator[None]:
        """Hold SQLite's one write lock, as a long transaction of somebody else's does.

        `while_busy` is called between the tries, because a frozen worker keeps the lock until it is thawed.
        """
        connection = sqlite3.connect(self.file, isolation_level=None, timeout=0.2)

        def try_to_lock() -> bool:
            try:
                connection.execute("BEGIN IMMEDIATE")
            except sqlite3.OperationalError as error:
                if not error.sqlite_errorname.startswith("SQLITE_BUSY"):
                    raise
                while_busy()
            return connection.in_transaction

        try:
            wait_until(try_to_lock)
            yield
        finally:
            connection.close()


@contextmanager
def provide_database(
    database: str, folder: Path, seats: int, settings: str = "tests.stress.chaos.settings", *, pool: int = 0
) -> Iterator[RunDatabase]:
    """Provide a database with our tables, for this process, too, and proxies in front of a server.

    With a ``pool``, the first seat reaches the server through a pooler with so many connections.
    """
    with ExitStack() as stack:
        server = stack.enter_context(PostgresServer(CROWDED)) if database == "postgres" else None
        proxies = [stack.enter_context(Proxy(server.port)) for _ in range(seats)] if server else []
        if server and pool:
            proxies[0].target = stack.enter_context(pooler(server, folder, pool))
        os.environ |= {
            "DJANGO_SETTINGS_MODULE": settings,
            "BACKWAVE_CHAOS_FOLDER": str(folder),
            "BACKWAVE_TEST_DATABASE": database,
            "BACKWAVE_TEST_OTHER_NAME": str(folder / "other.sqlite3"),
        }
        made = RunDatabase(folder, server, proxies, settings, pool)
        # A test that starts us may have named its own.
        for name in (
            "BACKWAVE_TEST_DATABASE_URL",
            "BACKWAVE_TEST_POSTGRES_URL",
            "BACKWAVE_TEST_DATABASE_NAME",
        ):
            os.environ.pop(name, None)
        if server:
            os.environ["BACKWAVE_TEST_POSTGRES_URL"] = server.url("postgres")
        else:
            os.environ["BACKWAVE_TEST_DATABASE_NAME"] = str(made.file)
        _make_tables()
        stack.callback(_close_connections)
        yield made


def _make_tables() -> None:
    import django
    from django.core.management import call_command

    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)


def _close_connections() -> None:
    from django.db import connections

    connections.close_all()
