"""On PostgreSQL a prepared mark goes past the cursor. What is stored, and each error, stay the same."""

from __future__ import annotations

from unittest import mock

import pytest
from django.db import DataError, OperationalError, connection, connections
from django.test.utils import CaptureQueriesContext

from django_backwave.models import Mark
from django_backwave.store import marks
from django_backwave.store.database import libpq
from django_backwave.store.database.errors import is_outage, lock_timed_out
from django_backwave.worker.running import writes
from tests.factories import NOW, STRANGER, WORKER, claimed
from tests.store.races import locked

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


def put(job, name, *, error=None, worker=WORKER):
    return marks.put(
        job.key, name, done=True, error=error, until=NOW, worker=worker, using="default", now=NOW
    )


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


@pytest.fixture
def job():
    """A claimed job, on a connection that has prepared the statement."""
    job = claimed()
    put(job, "first")
    yield job
    connection.close()


@pytest.fixture
def direct():
    with mock.patch.object(libpq, "write", wraps=libpq.write) as write:
        yield write


@pytest.mark.parametrize("text", ["it's", "\\'); --", "%s %(id)s 100%", "\N{GRINNING FACE}\n", "NULL", " "])
def test_text_stays_text(job, direct, text):
    assert put(job, text, error=text)
    assert not put(job, "other", worker=STRANGER)

    mark = Mark.objects.exclude(name="first").get()
    assert (mark.name, mark.error, mark.until, mark.done_at, direct.call_count) == (text, text, NOW, NOW, 2)


def test_wrappers_and_query_logs_see_the_statement(job):
    seen = []
    with connection.execute_wrapper(lambda call, sql, *more: seen.append(sql) or call(sql, *more)):
        put(job, "wrapped")
    with CaptureQueriesContext(connection) as logged:
        put(job, "logged")

    assert (len(seen), len(logged)) == (1, 1)


def test_the_guard_of_atomic_jobs_needs_the_cursor_only_during_one(job, direct):
    with connection.execute_wrapper(writes._guard_other_connection):
        with writes.writing_only_to("default"):
            put(job, "during")
        assert direct.call_count == 0
        put(job, "after")

    assert direct.call_count == 1


def test_a_backend_that_prepares_each_cursor_keeps_doing_so(job, direct):
    backend = type(connections["default"])
    with mock.patch.object(backend, "_cursor", autospec=True, side_effect=backend._cursor) as prepare:
        put(job, "second")

    assert (prepare.call_count, direct.call_count) == (1, 0)


def test_no_text_is_cut_off(job, direct):
    with pytest.raises(DataError, match="NUL"):
        put(job, "second", error="a\0b")

    assert (Mark.objects.count(), direct.call_count) == (1, 1)


def test_a_plan_that_is_gone_is_done_without(job, direct):
    execute("DEALLOCATE ALL")

    assert [put(job, "second"), put(job, "third")] == [True, True]
    assert (Mark.objects.count(), direct.call_count) == (3, 1)


def test_an_error_of_the_server_keeps_its_kind(job, direct):
    execute("SET lock_timeout = 20")

    with locked(job), pytest.raises(OperationalError) as raised:
        put(job, "second")

    assert (lock_timed_out(raised.value), direct.call_count) == (True, 1)


def test_a_lost_connection_is_an_outage(job, direct):
    other = connection.copy()
    with other.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])
    other.close()

    with pytest.raises(OperationalError) as raised:
        put(job, "second")

    assert (is_outage(raised.value), connection.errors_occurred, direct.call_count) == (True, True, 1)
