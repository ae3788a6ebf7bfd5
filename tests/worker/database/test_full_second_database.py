"""Real workers whose jobs use a second database, which other clients fill between two jobs."""

import json
from contextlib import contextmanager

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database.support import CONNECTION_HANDLERS, all_succeed
from tests.worker.database_servers import query_column
from tests.worker.support import enqueue, reload_job, wait_for_state

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
]


@contextmanager
def worker_with_second_database(**options):
    """Give the user of the alias "legacy", and a worker."""
    with (
        connection_limited_user(50) as user,
        processes.worker(
            *("--poll", "0.1"),
            DJANGO_SETTINGS_MODULE="tests.worker.all_features_settings",
            BACKWAVE_TEST_LEGACY=user.name,
            **CONNECTION_HANDLERS,
            **options,
        ) as process,
    ):
        yield user, process


def refuse_new_connections(user):
    user.allow(0 if connection.vendor == "postgresql" else -1)


def start_job(name, folder):
    job = ready_job(
        now=None, name=name, payload=json.dumps({"args": [str(folder)], "kwargs": {}}), max_attempts=1
    )
    wait_until(lambda: read_journal(folder / "journal"))
    return job


def lose_place(user, folder):
    job = start_job("query_legacy_database_then_block", folder)
    refuse_new_connections(user)
    (folder / "go").touch()
    wait_for_state(job, JobState.SUCCEEDED)


def query_second_database():
    return ready_job(now=None, name="query_legacy_database", max_attempts=1)


@pytest.mark.only_on("mysql")
def test_job_waits_after_the_worker_has_lost_its_place_until_there_is_room(tmp_path):
    with worker_with_second_database() as (user, process):
        lose_place(user, tmp_path)
        job = query_second_database()
        process.wait_for("action=too_few_connections database=legacy")
        user.allow(50)

        assert wait_for_state(job, JobState.SUCCEEDED).output == [1]


def test_a_running_handler_waits_after_the_worker_has_closed_its_unused_spare(tmp_path):
    with worker_with_second_database() as (user, process):
        assert all_succeed([query_second_database()])
        job = start_job("block_then_query_legacy_database", tmp_path)
        refuse_new_connections(user)
        wait_until(lambda: not user.sessions())
        (tmp_path / "go").touch()
        wait_until(lambda: process.lines_with("too_few_connections") or reload_job(job).finished_at)
        user.allow(50)

        wait_until(lambda: reload_job(job).finished_at)
        assert reload_job(job).job_state is JobState.SUCCEEDED


@pytest.mark.only_on("mysql")
def test_a_database_that_stays_full_stops_holding_jobs_back(tmp_path):
    overrides = {"django_backwave.worker.database.connect_retry.RECENT_USE_SECONDS": 1.0}
    with worker_with_second_database(overrides=overrides) as (user, _):
        lose_place(user, tmp_path)

        assert all_succeed([enqueue("entry_exists", "x")])
        assert wait_for_state(query_second_database(), JobState.SUCCEEDED).output == "refused"


@pytest.mark.only_on("mysql")
def test_a_database_that_refuses_for_another_reason_holds_no_job_back(tmp_path):
    with worker_with_second_database() as (user, _):
        lose_place(user, tmp_path)
        query_column("default", f"ALTER USER {user.name} IDENTIFIED BY 'changed'")

        assert all_succeed([enqueue("entry_exists", "x")])
