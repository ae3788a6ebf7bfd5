"""Locks of other transactions: on a job's row, and on a whole table."""

from uuid import uuid4

import pytest
from django.db import connection, connections, transaction

from django_backwave.models import Job
from django_backwave.monitoring.reads.waits import locks
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, staff_client
from tests.monitoring.why.support import reason_codes, register_live_worker, why_reasons
from tests.support.factories import (
    NOW,
    WORKER,
    claim,
    job_row,
    job_with_expired_lease,
    now_plus,
    ready_job,
    second_connection,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres", "mysql")]


@pytest.fixture
def second_alias(monkeypatch):
    monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 0.0)
    register_live_worker()
    with second_connection() as alias:
        yield alias


def lock_row(job, using):
    Job.objects.using(using).filter(pk=job.pk).update(priority=0)


def test_a_locked_row_is_reported_until_the_transaction_ends(second_alias):
    job, neighbour, gone = ready_job(), ready_job(queue="other"), job_row(job_with_expired_lease())
    with transaction.atomic(using=second_alias):
        lock_row(job, second_alias), lock_row(gone, second_alias)
        [found] = why_reasons(job)
        assert reason_codes(neighbour) == ["any-moment"]
        assert reason_codes(gone) == ["lease-lapsed", "locked"]

    pid = connections[second_alias].connection.info.backend_pid if connection.vendor == "postgresql" else None
    assert (found.code, found.values["pid"]) == ("locked", pid)
    assert reason_codes(job) == ["any-moment"]


def test_why_ignores_the_callers_own_lock_and_leaves_no_lock(second_alias):
    own, free = ready_job(), ready_job(queue="free")
    with transaction.atomic():
        lock_row(own, "default")
        assert reason_codes(own) == reason_codes(free) == ["any-moment"]
        assert len(claim("free", 1, worker=WORKER, lease=60, using=second_alias, now=NOW)) == 1


@pytest.mark.only_on("postgres")
def test_key_share_locks_and_brief_locks_are_not_reported(second_alias, monkeypatch):
    job = ready_job()
    with transaction.atomic(using=second_alias), connections[second_alias].cursor() as cursor:
        cursor.execute("SELECT id FROM django_backwave_job FOR KEY SHARE")
        assert reason_codes(job) == ["any-moment"]
        with transaction.atomic(using=second_alias):
            lock_row(job, second_alias)
        assert reason_codes(job) == ["locked"]
        monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 3600.0)
        assert reason_codes(job) == ["any-moment"]


@pytest.mark.only_on("postgres")
def test_job_page_reports_a_row_lock_and_shows_operators_the_backend_pid(second_alias):
    job = ready_job()
    with transaction.atomic(using=second_alias):
        lock_row(job, second_alias)
        viewer, operator = (
            user.get(admin_url("job", "change", job.pk)).content.decode()
            for user in (
                staff_client("viewer", *VIEW_PERMISSIONS),
                staff_client("operator", *VIEW_PERMISSIONS, "operate_job"),
            )
        )

    assert "Another transaction has locked its row." in viewer
    assert f"connection {connections[second_alias].connection.info.backend_pid} " in operator


def test_a_locked_table_gives_a_partial_answer_and_spares_the_callers_transaction(second_alias):
    job, postgres = ready_job(run_after=now_plus(60)), connection.vendor == "postgresql"

    def limit():
        with connection.cursor() as cursor:
            cursor.execute("SHOW statement_timeout" if postgres else "SHOW VARIABLES LIKE 'max_%_time'")
            return cursor.fetchall()

    with (
        transaction.atomic(),
        transaction.atomic(using=second_alias),
        connections[second_alias].cursor() as cursor,
    ):
        before = limit()
        cursor.execute(f"LOCK TABLE django_backwave_worker {'' if postgres else 'WRITE'}")
        assert reason_codes(job) == ["later", "no-answer"]
        assert reason_codes(uuid4()) == ["no-row"]
        assert limit() == before
