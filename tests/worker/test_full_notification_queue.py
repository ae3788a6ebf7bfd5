"""PostgreSQL's queue of notifications is full: whoever sends one cannot commit."""

from __future__ import annotations

import psycopg
import pytest
from django.db import OperationalError

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from tests.support.postgres_server import CONFIGURATION, PostgresServer
from tests.support.processes import wait_until
from tests.worker.database_servers import alias_on, query_column, server_environment
from tests.worker.support import enqueue, wait_for_state, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


@pytest.fixture
def server():
    with PostgresServer(CONFIGURATION + "max_notify_queue_pages = 64\n") as server, alias_on(server, "own"):
        yield server


@pytest.fixture
def stalled_listener(server):
    """Give a session that listens, and reads nothing because its transaction is open."""
    session = psycopg.connect(server.url("postgres"), autocommit=True)
    session.execute("LISTEN noise")
    session.execute("BEGIN")
    yield session
    session.close()


def send_large_notifications(pages):
    for _ in range(pages):
        query_column("own", "SELECT pg_notify('noise', repeat('x', 7900))")


def fill_notification_queue():
    with pytest.raises(OperationalError, match="too many notifications"):
        send_large_notifications(100)


def run_notify_queue_check():
    return next(result for result in run_all_checks(known=[], using="own") if result.check == "notify-queue")


def test_doctor_warns_at_25_percent_notify_queue_usage_and_recovers(stalled_listener):
    send_large_notifications(12)
    assert run_notify_queue_check().severity is Severity.OK
    send_large_notifications(5)
    assert run_notify_queue_check().text.startswith("The server's NOTIFY queue is 25% full.")
    fill_notification_queue()
    stalled_listener.close()

    wait_until(lambda: run_notify_queue_check().severity is Severity.OK)
    assert enqueue("entry_exists", "x", using="own").job_state is JobState.READY


@pytest.mark.parametrize("handler", ["entry_exists", "write_and_enqueue"])
def test_awaited_job_succeeds_when_the_notify_queue_is_full(server, stalled_listener, handler):
    job = enqueue(handler, "x", using="own", max_attempts=1)
    Job.objects.using("own").update(awaited=True)
    fill_notification_queue()

    with worker("--poll", "0.1", **server_environment(server)) as process:
        assert wait_for_state(job, JobState.SUCCEEDED).failures == 0
        process.wait_for("WARNING", "too many notifications in the NOTIFY queue")
