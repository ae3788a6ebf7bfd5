"""A PostgreSQL server that a test may stop."""

import pytest

from tests.support.postgres_server import PostgresServer
from tests.worker.database_servers import SERVER_ALIAS, alias_on


@pytest.fixture(scope="module")
def server():
    with PostgresServer() as server:
        yield server


@pytest.fixture
def server_alias(server):
    """Give the alias of an empty database of ours on that server."""
    with alias_on(server, SERVER_ALIAS) as alias:
        yield alias
