"""A fresh database has nothing of earlier tests, and leaves nothing for later ones."""

import pytest
from django.db import connection

from django_backwave.models import Job
from django_backwave.store.enqueue.enqueue import insert_many
from tests.support.factories import new_job, ready_job
from tests.support.fresh_databases import require_fresh_database, use_fresh_database

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres", "mysql")]


def index_bytes_and_statistics():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_indexes_size('django_backwave_job'), count(*) FROM pg_stats"
            " WHERE tablename = 'django_backwave_job'"
        )
        return cursor.fetchone()


@pytest.mark.only_on("postgres")
def test_index_pages_and_statistics_do_not_reach_the_next_database():
    with use_fresh_database():
        new_size, _ = index_bytes_and_statistics()
        insert_many([new_job() for _ in range(1000)], using="default")
        connection.cursor().execute("ANALYZE django_backwave_job")
        size, statistics = index_bytes_and_statistics()
        assert size > new_size
        assert statistics > 0

    with use_fresh_database():
        assert index_bytes_and_statistics() == (new_size, 0)


def test_a_nested_database_is_an_independent_copy_of_the_outer_one():
    ready_job(name="shared")
    with use_fresh_database():
        ready_job(name="outer")
        with use_fresh_database():
            ready_job(name="inner")
            assert {job.name for job in Job.objects.all()} == {"outer", "inner"}
        assert Job.objects.get().name == "outer"
    assert Job.objects.get().name == "shared"


@pytest.mark.only_on("postgres")
@pytest.mark.django_db
@pytest.mark.fresh_database
def test_the_marker_gives_a_transaction_on_a_database_without_autovacuum():
    with connection.cursor() as cursor:
        cursor.execute("SELECT reloptions FROM pg_class WHERE relname = 'django_backwave_job'")
        assert "autovacuum_enabled=off" in cursor.fetchone()[0]
    assert connection.in_atomic_block


def test_measuring_the_shared_database_is_refused():
    with pytest.raises(AssertionError, match="needs the marker fresh_database"):
        require_fresh_database()
