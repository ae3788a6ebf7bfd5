"""A user of the test's database that may have only so many connections."""

import os
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit
from uuid import uuid4

from django.db import OperationalError, connection

from tests.support.databases import SERVER_URLS, chosen
from tests.worker.database_servers import ask


class Rationed:
    """``environment`` makes a process connect as this user."""

    def __init__(self):
        self.name = f"few_{uuid4().hex[:12]}"
        url = urlsplit(os.environ[SERVER_URLS[chosen()]])
        address = f"{self.name}:{self.name}@{url.hostname}:{url.port or ''}"
        self.environment = {"BACKWAVE_TEST_DATABASE_URL": url._replace(netloc=address).geturl()}

    def allow(self, count):
        """Set the limit for new connections. Those that are open stay."""
        if connection.vendor == "postgresql":
            ask("default", f"ALTER ROLE {self.name} CONNECTION LIMIT {count}")
        else:
            ask("default", f"ALTER USER {self.name} WITH MAX_USER_CONNECTIONS {count}")

    @contextmanager
    def locked_out(self):
        """End its connections, and refuse it new ones within the block."""
        postgres = connection.vendor == "postgresql"
        ask("default", f"ALTER USER {self.name} {'NOLOGIN' if postgres else 'ACCOUNT LOCK'}")
        self.end(self.sessions())
        yield
        ask("default", f"ALTER USER {self.name} {'LOGIN' if postgres else 'ACCOUNT UNLOCK'}")

    def end(self, sessions):
        """End some of its connections."""
        kill = "SELECT pg_terminate_backend({})" if connection.vendor == "postgresql" else "KILL {}"
        for session in sessions:
            with suppress(OperationalError):  # it has just ended
                ask("default", kill.format(session))

    def sessions(self):
        """Return the ids of its open connections."""
        if connection.vendor == "postgresql":
            return set(ask("default", f"SELECT pid FROM pg_stat_activity WHERE usename = '{self.name}'"))  # noqa: S608
        sql = f"SELECT id FROM information_schema.processlist WHERE user = '{self.name}'"  # noqa: S608
        return set(ask("default", sql))


@contextmanager
def rationed(count):
    """Give such a user, and drop it afterwards."""
    user = Rationed()
    name, database = user.name, connection.ops.quote_name(connection.settings_dict["NAME"])
    if connection.vendor == "postgresql":
        ask("default", f"CREATE USER {name} PASSWORD '{name}' IN ROLE pg_read_all_data, pg_write_all_data")
    else:
        ask("default", f"CREATE USER {name} IDENTIFIED BY '{name}'")
        ask("default", f"GRANT ALL ON {database}.* TO {name}")
    try:
        user.allow(count)
        yield user
    finally:
        ask("default", f"DROP USER {name}")
