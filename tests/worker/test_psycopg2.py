"""With psycopg2, workers listen for notifications, but nothing opens a connection just for that."""

from functools import partial

import pytest
from django.db import connection
from django.db.backends.postgresql import psycopg_any

from django_backwave import JobState
from django_backwave.client import waits
from tests.support.psycopg2_worker import psycopg2_worker
from tests.worker.support import enqueue, wait_for_state

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres"), pytest.mark.slow]

notified_worker = partial(psycopg2_worker, DJANGO_SETTINGS_MODULE="tests.worker.notify_settings")


def run_jobs_one_by_one():
    for number in range(3):
        wait_for_state(
            enqueue("write_to_journal", "/dev/null", "woken", queue=f"new{number}"), JobState.SUCCEEDED
        )


def test_enqueues_wake_the_worker_before_and_after_a_lost_connection():
    with notified_worker("--poll", "900") as process:
        run_jobs_one_by_one()
        assert not process.lines_with("action=notify_unavailable")
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE application_name = 'backwave heartbeat' AND datname = current_database()"
            )
            assert cursor.fetchall()
        run_jobs_one_by_one()


def test_the_worker_opens_no_further_connection_to_listen_on():
    port = str(connection.settings_dict["PORT"])
    with notified_worker("--poll", "0.1", BACKWAVE_TEST_PORT=port) as process, connection.cursor() as cursor:
        run_jobs_one_by_one()
        cursor.execute("SELECT application_name FROM pg_stat_activity WHERE datname = current_database()")

        assert ("backwave listener",) not in cursor.fetchall()
        process.wait_for("action=notify_unavailable", "database=listening", "psycopg 3")


def test_wait_opens_no_connection_to_listen_on(monkeypatch):
    assert waits._listening_alias("default") == "default"
    monkeypatch.setattr(psycopg_any, "is_psycopg3", False)

    assert waits._listening_alias("default") is None
