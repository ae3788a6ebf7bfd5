"""Which statements of other sessions count as old enough to have outlived a client."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from django.db import connection, connections

from django_backwave.models import Job
from django_backwave.store.database.running_statements import has_statement_older_than
from tests.store.races import has_lock_waiters, rows_locked
from tests.support.factories import ready_job
from tests.support.processes import wait_until

pytestmark = pytest.mark.django_db(transaction=True)


@contextmanager
def statement_waiting():
    """Keep a statement of another session waiting for a lock."""

    def update_jobs():
        try:
            Job.objects.update(cause="changed")
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool, rows_locked(ready_job()):
        pool.submit(update_jobs)
        wait_until(has_lock_waiters)
        yield


@pytest.mark.only_on("postgres", "mysql")
def test_only_another_sessions_running_statement_of_that_age_counts():
    with statement_waiting():
        assert has_statement_older_than(0, using="default")
        assert not has_statement_older_than(3600, using="default")

    assert not has_statement_older_than(0, using="default")


@pytest.mark.only_on("postgres")
def test_statement_is_seen_under_an_assumed_role():
    with statement_waiting(), connection.cursor() as cursor:
        cursor.execute("SET ROLE pg_signal_backend")  # a built-in role that may not read others' activity
        try:
            assert has_statement_older_than(0, using="default")
        finally:
            cursor.execute("RESET ROLE")
