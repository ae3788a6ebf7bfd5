"""SQLite's one write lock: while somebody keeps it, starting a worker doesn't help."""

import sqlite3
from contextlib import closing, contextmanager

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction

from django_backwave import schedules
from django_backwave.store.reads import why
from tests.admin.conftest import VIEWS, staff, url
from tests.api import handlers
from tests.factories import after, claimed, lapsed, ready, row, second_connection
from tests.why.support import codes, reasons, serve

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("sqlite")]


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(why, "TIME_LIMIT", 0.05)


@contextmanager
def locked():
    with second_connection() as other, connections[other].cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            cursor.execute("ROLLBACK")


def test_the_lock_comes_before_the_advice_to_start_a_worker():
    job, gone = ready(), row(lapsed())
    assert codes(job) == ["no-worker"]

    with locked():  # so asking has kept no lock
        assert codes(job) == ["database-locked", "no-worker"]
        assert codes(gone) == ["database-locked", "lease-lapsed"]
        assert "see to it first" in reasons(job)[0].remedy

    assert codes(job) == ["no-worker"]


def test_a_schedule_and_the_admin_name_it_too():
    schedules.put("digest", handlers.echo, "@daily")
    job, viewer = ready(), staff("viewer", *VIEWS)

    with locked():
        found = [each.code for each in schedules.why("digest").reasons]
        page = viewer.get(url("job", "change", job.pk)).content.decode()

    assert found[:2] == ["database-locked", "no-worker"]
    assert "which keeps all workers out" in page


def test_beside_a_live_worker_it_asks_to_act_only_once_the_job_is_overdue():
    job, later = ready(), ready(run_after=after(60))
    serve()

    with locked():
        [at_once], [overdue] = reasons(job), reasons(job, after(20))
        assert codes(later) == ["later"]

    assert (at_once.code, at_once.act) == ("database-locked", False)
    assert (overdue.code, overdue.act) == ("database-locked", True)
    assert codes(job) == ["any-moment"]


def test_full_slots_and_a_backlog_do_not_hide_it():
    claimed(), ready()
    job = ready(run_after=after(1))
    serve(concurrency=1)
    assert codes(job, after(2)) == ["slots-busy", "behind"]

    with locked():
        assert codes(job, after(2)) == ["database-locked"]


def test_a_command_that_cannot_even_read_names_the_remedy(tmp_path):
    def in_the_locked_file(run, sql, params, many, context):
        with connection.wrap_database_errors, closing(sqlite3.connect(file, timeout=0)) as reader:
            reader.execute("SELECT * FROM sqlite_master")

    with closing(sqlite3.connect(file := tmp_path / "without-wal.sqlite3")) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        with (
            connection.execute_wrapper(in_the_locked_file),
            pytest.raises(CommandError, match=r"database is locked\. End the process or the transaction"),
        ):
            call_command("backwave_status")


def test_the_lock_of_the_one_who_asks_is_left_alone():
    with transaction.atomic():
        job = ready()
        assert codes(job) == ["no-worker"]

    assert row(job).pk == job.pk
