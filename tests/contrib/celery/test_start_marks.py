"""The mark of a Celery task's start: it goes through the fence, on a handler's connection."""

import json

import pytest
from django.db import connection, connections

from django_backwave.core.work import AttemptKey
from django_backwave.store.operate import actions
from django_backwave.store.running import celery_marks, marks
from tests.store.postgres.support import INSERT_MANY_JOBS, prepared_statements
from tests.store.races import run_behind_transaction
from tests.support.factories import WORKER, claimed_job, job_with_expired_lease, second_connection

pytestmark = pytest.mark.repeat_on("postgres", "mysql")

committing = pytest.mark.django_db(transaction=True)


def mark_started(job, using="default"):
    return celery_marks.mark_started(job.key, worker=WORKER, using=using)


@pytest.mark.django_db
def test_mark_started_needs_a_valid_lease_and_no_pending_cancel():
    job, late, cancelled = claimed_job(now=None), job_with_expired_lease(), claimed_job(now=None)
    actions.cancel([cancelled.job_id], using="default")

    assert not celery_marks.mark_started(job.key, worker="another", using="default")
    assert not celery_marks.mark_started(AttemptKey(job.job_id, 2), worker=WORKER, using="default")
    assert [mark_started(each) for each in (late, cancelled, job)] == [False, False, True]
    assert celery_marks.last_started_attempts(
        [job.job_id, late.job_id, cancelled.job_id], using="default"
    ) == {job.job_id: 1}


@pytest.mark.django_db
def test_stored_start_mark_may_record_two_earlier_successes():
    *earlier, last = (claimed_job(now=None) for _ in range(4))
    assert all(map(mark_started, earlier))
    names = json.dumps([f"{each.job_id.hex}/1" for each in earlier[:2]])
    assert marks.write_mark(last.key, celery_marks.STARTED, result=names, worker=WORKER, using="default")

    assert [celery_marks.has_succeeded(each.key, using="default") for each in earlier] == [True, True, False]


@pytest.mark.only_on("postgres", "mysql")
@committing
def test_mark_started_waits_for_an_uncommitted_cancel_and_returns_false():
    job = claimed_job(now=None)

    assert not run_behind_transaction(
        lambda other: actions.cancel([job.job_id], using=other), lambda: mark_started(job)
    )


@committing
@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}, {"prepare_threshold": None}])
def test_mark_started_prepares_its_query_if_allowed_and_survives_discard_all(options):
    with second_connection() as alias:
        connections[alias].settings_dict["OPTIONS"] |= options
        assert mark_started(claimed_job(now=None), alias)
        assert not mark_started(job_with_expired_lease(), alias)
        assert len(prepared_statements(alias)) == (not options)

        with connections[alias].cursor() as cursor:
            assert cursor.execute("SHOW enable_seqscan").fetchone() == ("on",)
            cursor.execute("DISCARD ALL")
        assert mark_started(claimed_job(now=None), alias)


@committing
@pytest.mark.slow
@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database
def test_plan_prepared_on_a_small_table_does_not_scan_a_large_one():
    def scanned(cursor):
        sql = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'django_backwave_job'"
        cursor.execute("SELECT pg_stat_force_next_flush()")
        return cursor.execute(sql).fetchone()[0]

    job = claimed_job(now=None)
    with second_connection() as alias, connections[alias].cursor() as cursor:
        cursor.execute("ANALYZE django_backwave_job")
        assert all(mark_started(job, alias) for _ in range(10))
        connection.cursor().execute(INSERT_MANY_JOBS)
        before = scanned(cursor)

        assert mark_started(job, alias)
        assert scanned(cursor) - before < 20_000
