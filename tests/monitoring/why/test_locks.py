"""Locks of other transactions: on a job's row, and on a whole table."""

from uuid import uuid4

import pytest
from django.db import connection, connections, transaction

from django_backwave.models import Job
from django_backwave.monitoring.reads import locks
from tests.admin.conftest import VIEWS, staff, url
from tests.monitoring.why.support import codes, reasons, serve
from tests.support.factories import NOW, WORKER, after, claim, lapsed, ready, row, second_connection

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.rest,
]


@pytest.fixture
def other(monkeypatch):
    monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 0.0)
    serve()
    with second_connection() as alias:
        yield alias


def lock(job, using):
    Job.objects.using(using).filter(pk=job.pk).update(priority=0)


def test_a_locked_row_is_reported_until_the_transaction_ends(other):
    job, neighbour, gone = ready(), ready(queue="other"), row(lapsed())
    with transaction.atomic(using=other):
        lock(job, other), lock(gone, other)
        [found] = reasons(job)
        assert codes(neighbour) == ["any-moment"]
        assert codes(gone) == ["lease-lapsed", "locked"]

    pid = connections[other].connection.info.backend_pid if connection.vendor == "postgresql" else None
    assert (found.code, found.values["pid"]) == ("locked", pid)
    assert codes(job) == ["any-moment"]


def test_asking_neither_reports_nor_leaves_a_lock_of_its_own(other):
    own, free = ready(), ready(queue="free")
    with transaction.atomic():
        lock(own, "default")
        assert codes(own) == codes(free) == ["any-moment"]
        assert len(claim("free", 1, worker=WORKER, lease=60, using=other, now=NOW)) == 1


@pytest.mark.only_on("postgres")
def test_only_a_lasting_lock_that_stops_a_claim_counts(other, monkeypatch):
    job = ready()
    with transaction.atomic(using=other), connections[other].cursor() as cursor:
        cursor.execute("SELECT id FROM django_backwave_job FOR KEY SHARE")
        assert codes(job) == ["any-moment"]
        with transaction.atomic(using=other):
            lock(job, other)
        assert codes(job) == ["locked"]
        monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 3600.0)
        assert codes(job) == ["any-moment"]


@pytest.mark.only_on("postgres")
def test_only_operators_see_the_connection(other):
    job = ready()
    with transaction.atomic(using=other):
        lock(job, other)
        viewer, operator = (
            user.get(url("job", "change", job.pk)).content.decode()
            for user in (staff("viewer", *VIEWS), staff("operator", *VIEWS, "operate_job"))
        )

    assert "Another transaction has locked its row." in viewer
    assert f"connection {connections[other].connection.info.backend_pid} " in operator


def test_a_locked_table_gives_a_partial_answer_and_spares_the_callers_transaction(other):
    job, postgres = ready(run_after=after(60)), connection.vendor == "postgresql"

    def limit():
        with connection.cursor() as cursor:
            cursor.execute("SHOW statement_timeout" if postgres else "SHOW VARIABLES LIKE 'max_%_time'")
            return cursor.fetchall()

    with transaction.atomic(), transaction.atomic(using=other), connections[other].cursor() as cursor:
        before = limit()
        cursor.execute(f"LOCK TABLE django_backwave_worker {'' if postgres else 'WRITE'}")
        assert codes(job) == ["later", "no-answer"]
        assert codes(uuid4()) == ["no-row"]
        assert limit() == before
