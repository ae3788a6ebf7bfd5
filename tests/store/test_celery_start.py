"""The mark of a Celery task's start: it goes through the fence, on a handler's connection."""

import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.core.celery import SCHEMA
from django_backwave.core.outcome import DATA_REFUSED, Released, Unroutable
from django_backwave.core.protocol import Verdict
from django_backwave.core.work import AttemptKey
from django_backwave.models import Mark
from django_backwave.store import celery
from django_backwave.store.operate import actions
from tests.factories import WORKER, claimed, lapsed, report, second_connection, send
from tests.store.races import behind, locked, needs_row_locks
from tests.store.test_plans_kept import CROWD, kept

committing = pytest.mark.django_db(transaction=True)


def start(job, using="default"):
    return celery.start(job.key, worker=WORKER, using=using)


def start_two(first, second, using="default", worker=WORKER):
    return celery.start_two(first.key, second.key, worker=worker, using=using)


def task():
    return claimed(now=None, schema=SCHEMA)


def started(*jobs):
    found = celery.started([each.job_id for each in jobs], using="default")
    return [each.job_id in found for each in jobs]


@pytest.mark.django_db
def test_only_the_holder_of_a_wanted_job_starts_it():
    job, late, cancelled = claimed(now=None), lapsed(), claimed(now=None)
    actions.cancel([cancelled.job_id], using="default")

    assert not celery.start(job.key, worker="another", using="default")
    assert not celery.start(AttemptKey(job.job_id, 2), worker=WORKER, using="default")
    assert [start(each) for each in (late, cancelled, job)] == [False, False, True]
    assert celery.started([job.job_id, late.job_id, cancelled.job_id], using="default") == {job.job_id: 1}


@committing
def test_a_start_waits_for_an_open_cancel_and_yields_to_it():
    needs_row_locks()
    job = claimed(now=None)

    assert not behind(lambda other: actions.cancel([job.job_id], using=other), lambda: start(job))


@committing
@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}, {"prepare_threshold": None}])
def test_a_session_keeps_the_plan_if_it_may_and_does_without_once_that_is_gone(options):
    with second_connection() as alias:
        connections[alias].settings_dict["OPTIONS"] |= options
        assert start(claimed(now=None), alias)
        assert not start(lapsed(), alias)
        assert len(kept(alias)) == (not options)

        with connections[alias].cursor() as cursor:
            assert cursor.execute("SHOW enable_seqscan").fetchone() == ("on",)
            cursor.execute("DISCARD ALL")
        assert start(claimed(now=None), alias)


@committing
@pytest.mark.slow
@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("no_vacuum")
@pytest.mark.parametrize("mark", [start, lambda job, alias: start_two(task(), task(), alias)])
def test_a_plan_of_a_small_table_is_right_for_a_full_one(mark):
    def scanned(cursor):
        sql = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'django_backwave_job'"
        cursor.execute("SELECT pg_stat_force_next_flush()")
        return cursor.execute(sql).fetchone()[0]

    job = claimed(now=None)
    with second_connection() as alias, connections[alias].cursor() as cursor:
        cursor.execute("ANALYZE django_backwave_job")
        assert all(mark(job, alias) for _ in range(10))
        connection.cursor().execute(CROWD)
        before = scanned(cursor)

        assert mark(job, alias)
        assert scanned(cursor) - before < 20_000


@committing
@pytest.mark.only_on("postgres")
def test_each_of_two_starts_passes_the_fence_by_itself():
    first, second, late, cancelled, busy = task(), task(), lapsed(), task(), task()
    actions.cancel([cancelled.job_id], using="default")

    assert not start_two(first, second, worker="another")
    assert started(first, second) == [False, False]
    with locked(busy):
        assert [start_two(task(), each) for each in (late, cancelled, busy)] == [False] * 3
    assert start_two(first, second)
    assert started(first, second, late, cancelled, busy) == [True, True, False, False, False]


@pytest.mark.django_db
def test_a_later_attempt_is_never_marked_ahead():
    first, again = task(), claimed(now=None, attempt=1)

    assert (again.attempt, start_two(first, again), started(again)) == (2, False, [False])


@pytest.mark.django_db
@pytest.mark.only_on("postgres")
def test_a_start_is_undone_only_if_the_worker_knows_that_the_task_has_not_run():
    *jobs, stale = (task() for _ in range(5))
    again = claimed(now=None, schema=SCHEMA, attempt=1)
    assert all(map(start, [*jobs, stale, again]))
    withdrawn, unroutable, stopped, failed = jobs

    send(
        report(withdrawn, Released(), started_after=None),
        report(unroutable, Unroutable("no handler"), started_after=None),
        report(stopped, Released()),
        report(failed, DATA_REFUSED, started_after=None),
        report(again, Released(), started_after=None),
        now=None,
    )
    send(report(stale, Released(), started_after=None), worker="another", now=None)

    assert started(*jobs, stale, again) == [False, False, True, True, True, True]


@pytest.mark.django_db
def test_a_hand_back_looks_for_a_start_only_where_starts_are_paired():
    back = report(task(), Released(), started_after=None)

    with CaptureQueriesContext(connection) as queries:
        assert send(back, now=None) == [Verdict.APPLIED]

    assert any(Mark._meta.db_table in each["sql"] for each in queries) == (connection.vendor == "postgresql")


@committing
@pytest.mark.only_on("postgres")
def test_a_hand_back_undoes_a_start_that_commits_meanwhile():
    first, second = task(), task()
    back = report(second, Released(), started_after=None)
    with second_connection() as other, transaction.atomic(using=other):
        assert start_two(first, second, other)
        assert send(back, now=None) == [Verdict.LOCKED]

    assert send(back, now=None) == [Verdict.APPLIED]
    assert not start_two(task(), second)
    assert started(first, second) == [True, False]
