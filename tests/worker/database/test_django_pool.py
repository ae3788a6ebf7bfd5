"""A project with Django's pool, which its workers do without."""

import json

import pytest
from django.db import connections

from django_backwave.worker.database import django_pool
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database.support import CONNECTION_HANDLERS, all_succeed, enqueue_competing_jobs
from tests.worker.support import worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


@pytest.mark.slow
@pytest.mark.parametrize("pool", [True, {"min_size": 11}], ids=["default", "large"])
def test_worker_with_djangos_pool_configured_runs_within_four_connections(tmp_path, pool):
    options = json.dumps({"pool": pool})
    with (
        connection_limited_user(4) as user,
        worker(BACKWAVE_TEST_OPTIONS=options, **CONNECTION_HANDLERS, **user.environment) as process,
    ):
        assert all_succeed(
            enqueue_competing_jobs(tmp_path, ("write_in_thread", "write_atomically", "write_async"), 5)
        )
        assert not process.lines_with("action=heartbeat_failed") + process.lines_with(
            "action=database_trouble"
        )


def test_pools_disabled_handles_aliases_that_share_an_options_dict(monkeypatch):
    connections["default"].close()
    monkeypatch.setitem(connections.settings["default"]["OPTIONS"], "pool", True)
    monkeypatch.setitem(connections.settings, "direct", {**connections.settings["default"]})

    with django_pool.pools_disabled():
        assert [connections[alias].pool for alias in ("default", "direct")] == [None, None]

    assert connections.settings["direct"]["OPTIONS"]["pool"] is True
    del connections["direct"]


def test_pools_disabled_closes_the_pool_and_restores_pooling_on_exit(monkeypatch):
    connection = connections["default"]
    connection.close()
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "pool", {"min_size": 1})
    connection.ensure_connection()
    first = connection.pool

    with django_pool.pools_disabled():
        assert (connection.pool, connection.connection, first.closed) == (None, None, True)

    assert connection.pool not in (None, first)
    connection.close_pool()
