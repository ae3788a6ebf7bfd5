"""SQLite's one write lock: while somebody keeps it, starting a worker doesn't help."""

from contextlib import contextmanager

import pytest
from django.db import connections, transaction

from django_backwave import schedules
from django_backwave.store.reads import why
from tests.admin.conftest import VIEWS, staff, url
from tests.api import handlers
from tests.factories import lapsed, ready, row, second_connection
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
        assert reasons(job)[0].remedy.startswith("More workers won't help.")

    assert codes(job) == ["no-worker"]


def test_a_schedule_and_the_admin_name_it_too():
    schedules.put("digest", handlers.echo, "@daily")
    job, viewer = ready(), staff("viewer", *VIEWS)

    with locked():
        found = [each.code for each in schedules.why("digest").reasons]
        page = viewer.get(url("job", "change", job.pk)).content.decode()

    assert found[:2] == ["database-locked", "no-worker"]
    assert "which keeps all workers out" in page


def test_beside_a_live_worker_it_is_usual_work():
    job = ready()
    serve()

    with locked():
        assert codes(job) == ["any-moment"]


def test_the_lock_of_the_one_who_asks_is_left_alone():
    with transaction.atomic():
        job = ready()
        assert codes(job) == ["no-worker"]

    assert row(job).pk == job.pk
