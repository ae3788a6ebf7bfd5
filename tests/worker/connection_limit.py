"""A user of the test's database that may have only so many connections."""

import os
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit
from uuid import uuid4

from django.db import OperationalError, connection

from tests.support.databases import SERVER_URLS, chosen_database
from tests.worker.database_servers import query_column


class ConnectionLimitedUser:
    """``environment`` makes a process connect as this user."""

    def __init__(self):
        self.name = f"few_{uuid4().hex[:12]}"
        url = urlsplit(os.environ[SERVER_URLS[chosen_database()]])
        address = f"{self.name}:{self.name}@{url.hostname}:{url.port or ''}"
        self.environment = {"BACKWAVE_TEST_DATABASE_URL": url._replace(netloc=address).geturl()}

    def allow(self, count):
        """Set the limit for new connections. Those that are open stay."""
        if connection.vendor == "postgresql":
            query_column("default", f"ALTER ROLE {self.name} CONNECTION LIMIT {count}")
        else:
            query_column("default", f"ALTER USER {self.name} WITH MAX_USER_CONNECTIONS {count}")

    @contextmanager
    def locked_out(self):
        """End its connections, and refuse it new ones within the block."""
        postgres = connection.vendor == "postgresql"
        query_column("default", f"ALTER USER {self.name} {'NOLOGIN' if postgres else 'ACCOUNT LOCK'}")
        self.end(self.sessions())
        yield
        query_column("default", f"ALTER USER {self.name} {'LOGIN' if postgres else 'ACCOUNT UNLOCK'}")

    def end(self, sessions):
        """End some of its connections."""
        kill = "SELECT pg_terminate_backend({})" if connection.vendor == "postgresql" else "KILL {}"
        for session in sessions:
            with suppress(OperationalError):  # it has just ended
                query_column("default", kill.format(session))

    def sessions(self):
        """Return the ids of its open connections."""
        if connection.vendor == "postgresql":
            return set(
                query_column("default", f"SELECT pid FROM pg_stat_activity WHERE usename = '{self.name}'")  # noqa: S608
            )
        sql = f"SELECT id FROM information_schema.processlist WHERE user = '{self.name}'"  # noqa: S608
        return set(query_column("default", sql))


@contextmanager
def connection_limited_user(count):
    """Give such a user, and drop it afterwards."""
    user = ConnectionLimitedUser()
    name, database = user.name, connection.ops.quote_name(connection.settings_dict["NAME"])
    if connection.vendor == "postgresql":
        query_column(
            "default", f"CREATE USER {name} PASSWORD '{name}' IN ROLE pg_read_all_data, pg_write_all_data"
        )
    else:
        query_column("default", f"CREATE USER {name} IDENTIFIED BY '{name}'")
        query_column("default", f"GRANT ALL ON {database}.* TO {name}")
    try:
        user.allow(count)
        yield user
    finally:
        query_column("default", f"DROP USER {name}")
