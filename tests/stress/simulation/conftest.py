"""The simulator's database for tests: the one of this run, made once for each module.

Tests of other modules that come between, in the same process, may close every connection that it has.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.databases import chosen_database


@pytest.fixture(scope="module")
def simulation_database(django_db_blocker: Any) -> Iterator[Any]:
    """Return the database that the simulator uses in this run."""
    from tests.stress.simulation.database import InMemorySQLite, Postgres

    with django_db_blocker.unblock():
        database = (
            InMemorySQLite()
            if chosen_database() == "sqlite"
            else Postgres(os.environ["BACKWAVE_TEST_POSTGRES_URL"])
        )
        yield database
        database.close()


@pytest.fixture
def database(simulation_database: Any, django_db_blocker: Any) -> Iterator[Any]:
    """Let a test use it."""
    with django_db_blocker.unblock():
        yield simulation_database
