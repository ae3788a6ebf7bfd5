"""The worker's occasional work keeps one session, which moves between its threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection, connections
from django.db.backends.signals import connection_created

from django_backwave.worker.database import connect_retry, slot_connections
from django_backwave.worker.database.shared_connection import SharedConnection
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database_servers import query_column

pytestmark = pytest.mark.django_db(transaction=True)

on_servers = pytest.mark.only_on("postgres", "mysql")


@pytest.fixture
def run_in_turn(transactional_db):
    """Give a function that calls another in a turn of a new thread, and returns its result."""
    connection.ensure_connection()
    connect_retry.wrap_engines()
    shared = SharedConnection("default", lease=60)

    def run(function):
        def take_turn():
            with shared.turn(urgent=True):
                return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(take_turn).result()

    yield run
    slot_connections.close_idle(after=0.0)


def read_session_id():
    if connection.vendor == "postgresql":
        return query_column("default", "SELECT pg_backend_pid()")[0]
    assert connection.mysql_version  # Django closes a connection that it has opened just to read this
    return query_column("default", "SELECT CONNECTION_ID()")[0]


def test_engine_with_state_for_each_thread_serves_each_turn(run_in_turn, monkeypatch):
    class Engine(type(connections["default"])):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.per_thread = threading.local()
            self.per_thread.cursors = 0

        def create_cursor(self, name=None):
            self.per_thread.cursors += 1
            return super().create_cursor(name)

    monkeypatch.setattr(
        connections, "create_connection", lambda alias: Engine(connections.settings[alias], alias)
    )

    assert [run_in_turn(lambda: query_column("default", "SELECT 7")) for _ in range(3)] == [[7]] * 3


@on_servers
def test_session_is_kept_although_the_server_refuses_further_logins(run_in_turn, monkeypatch):
    with connection_limited_user(50) as user:
        monkeypatch.setitem(connections.settings["default"], "USER", user.name)
        monkeypatch.setitem(connections.settings["default"], "PASSWORD", user.name)
        session = run_in_turn(read_session_id)
        refuse = "NOLOGIN" if connection.vendor == "postgresql" else "ACCOUNT LOCK"
        query_column("default", f"ALTER USER {user.name} {refuse}")

        assert [run_in_turn(read_session_id) for _ in range(3)] == [session] * 3


@on_servers
def test_receiver_that_cannot_set_up_a_session_twice_fails_no_turn(run_in_turn):
    calls = []

    def set_up(**_):
        calls.append(None)
        query_column("default", "CREATE TEMPORARY TABLE zone AS SELECT 7 AS n")

    connection_created.connect(set_up)
    try:
        values = [run_in_turn(lambda: query_column("default", "SELECT n FROM zone")) for _ in range(4)]
    finally:
        connection_created.disconnect(set_up)

    assert values == [[7]] * 4
    assert len(calls) == 4 + 1  # only the second turn has tried a session without a reset
