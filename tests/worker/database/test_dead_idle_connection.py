"""A connection that one slot hands over to another may have died while it was idle."""

from contextlib import closing
from unittest.mock import Mock

import pytest
from django.db import connection

from django_backwave.worker.database import connect_retry, connections, reset, slot_connections
from tests.support.processes import wait_until
from tests.worker.database.support import needs_reset

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres", "mysql"), needs_reset]

#: By vendor: how to ask for the id of one's session, end a session, and see whether it still exists.
SQL = {
    "postgresql": (
        "SELECT pg_backend_pid()",
        "SELECT pg_terminate_backend(%s)",
        "SELECT 1 FROM pg_stat_activity WHERE pid = %s",
    ),
    "mysql": (
        "SELECT connection_id()",
        "KILL %s",
        "SELECT 1 FROM information_schema.processlist WHERE id = %s",
    ),
}


def fetch_one_row(database, sql, *params):
    with database.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchone()


def get_session_id(database):
    return fetch_one_row(database, SQL[database.vendor][0])[0]


def end_session(session):
    _, end, exists = SQL[connection.vendor]
    fetch_one_row(connection, end, session)
    wait_until(lambda: not fetch_one_row(connection, exists, session))


@pytest.fixture
def idle_connection(monkeypatch):
    """Connect as a worker does. Give the raw connection that a slot has released, and its session's id."""
    connection.ensure_connection()
    monkeypatch.setattr(connect_retry, "retried_aliases", set())
    connect_retry.install()
    monkeypatch.setattr(connections, "HEALTH_CHECK_AFTER_SECONDS", 0.0)
    reset.release_connections()
    spare = slot_connections._state.idle.pop()
    connection.ensure_connection()  # this thread's own must not be the spare
    slot_connections.offer(spare)
    return spare.raw, spare.raw.thread_id() if connection.vendor == "mysql" else spare.raw.info.backend_pid


def test_live_spare_connection_is_reused_by_another_slot(idle_connection):
    _, session = idle_connection

    with closing(connection.copy()) as taker:
        assert get_session_id(taker) == session


@pytest.mark.parametrize("during_the_wait", [False, True], ids=["idle", "offered during the wait"])
def test_a_dead_connection_is_closed_and_a_new_one_is_opened(idle_connection, monkeypatch, during_the_wait):
    raw, session = idle_connection
    end_session(session)
    raw.close = Mock(wraps=raw.close)  # not by monkeypatch: mysqlclient can't delete an attribute
    if during_the_wait:  # the first round finds nothing idle, and it is not this slot's turn to connect
        monkeypatch.setattr(slot_connections, "wait_for_spare", lambda _: slot_connections._state.idle.pop())
        monkeypatch.setattr(slot_connections, "take_spare", lambda *_: None)
        monkeypatch.setattr(connect_retry, "_may_try_connect", Mock(side_effect=[False, True]))

    with closing(connection.copy()) as taker:
        assert get_session_id(taker) != session
        assert taker.connection is not raw
        assert raw.close.called
