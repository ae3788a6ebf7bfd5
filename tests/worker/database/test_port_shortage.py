"""A machine without a free port only slows its jobs. `make test-network` tries that with a real kernel."""

import errno
import socket

import pytest
from django.db import connection

from django_backwave.core.outcome import Failed
from django_backwave.worker.database import connect_retry, connection_shortage
from tests.support.ports import free_port
from tests.worker.database_servers import query_column

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres", "mysql")]


@pytest.fixture
def fail_connects(handler_thread, monkeypatch):
    """Give a function that sends the driver's next connects to a port on which nobody listens."""
    handler_thread.run(lambda: None)
    connection.ensure_connection()
    driver = getattr(connection.Database, "_driver", connection.Database)
    connect, nowhere, failures = driver.connect, {"host": "127.0.0.1", "port": free_port()}, []

    def connect_or_fail(**arguments):
        return connect(**arguments | (failures.pop() if failures else {}))

    monkeypatch.setattr(driver, "connect", connect_or_fail)
    monkeypatch.setattr(connection_shortage, "_state", connection_shortage._ShortageState())
    monkeypatch.setattr(connect_retry, "retried_aliases", {"default"})
    return lambda count: failures.extend([nowhere] * count)


def refuse_bind(*_):
    raise OSError(errno.EADDRINUSE, "Address already in use")


def query():
    return query_column("default", "SELECT 1")


@pytest.mark.parametrize("jobs_alias", ["default", "another"])
def test_job_waits_for_a_free_port_on_any_alias(
    handler_thread, fail_connects, monkeypatch, caplog, jobs_alias
):
    monkeypatch.setattr(connect_retry, "retried_aliases", {jobs_alias})
    monkeypatch.setattr(socket.socket, "bind", refuse_bind)
    fail_connects(4)

    handler_thread.run(query)

    assert 'too_few_connections database=default error="this machine has no free TCP port' in caplog.text


def test_job_goes_on_if_the_ports_were_freed_just_after_its_connect(
    handler_thread, fail_connects, monkeypatch
):
    monkeypatch.setattr(connection_shortage, "QUICK_FAILURE_SECONDS", float("inf"))
    fail_connects(1)

    handler_thread.run(query)


def test_job_does_not_wait_for_an_unreachable_server_while_ports_are_free(
    handler_thread, fail_connects, caplog
):
    fail_connects(2)

    assert isinstance(handler_thread.outcome(query), Failed)
    assert "too_few_connections" not in caplog.text
