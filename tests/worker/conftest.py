"""A PostgreSQL server that a test may stop."""

import pytest

from tests.support.postgres_server import PostgresServer
from tests.worker.database_servers import OWN, alias_on


@pytest.fixture(scope="module")
def server():
    with PostgresServer() as server:
        yield server


@pytest.fixture
def own(server):
    """Give the alias of an empty database of ours on that server."""
    with alias_on(server, OWN) as alias:
        yield alias
