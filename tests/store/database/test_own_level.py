"""The package's own transactions are READ COMMITTED, whatever the project's level."""

from contextlib import contextmanager
from unittest import mock

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import operations
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.operate import actions
from tests.app.models import Account, Entry
from tests.store.isolation_levels import STRICT_LEVELS, connected_at, execute, set_session_level
from tests.support.factories import job_row, ready_job, second_connection

pytestmark = [pytest.mark.only_on("postgres", "mysql"), pytest.mark.django_db(transaction=True)]


@pytest.fixture
def other(transactional_db):
    with second_connection() as alias:
        yield alias


@contextmanager
def connected_to_strict_server(level):
    """The level is the session's default, and Django doesn't know it."""
    options = {"isolation_level": None} if connection.vendor == "mysql" else {}
    connection.close()
    with mock.patch.dict(connection.settings_dict["OPTIONS"], options):
        set_session_level(level)
        yield
        connection.close()


SOURCES = {"OPTIONS": connected_at, "server": connected_to_strict_server}


def sees_a_later_commit(other):
    Account.objects.count()
    entry = Entry.objects.using(other).create(key=str(Entry.objects.using(other).count()))
    return Entry.objects.filter(pk=entry.pk).exists()


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("level", STRICT_LEVELS)
def test_a_cancel_succeeds_although_a_worker_writes_the_row_just_then(other, level, source):
    ready, lock = ready_job(), actions.lock_states_and_sequences

    def lock_after_a_write(*arguments):
        Account.objects.count()  # as the wait for the worker's lock would, this takes the snapshot
        Job.objects.using(other).update(priority=5)
        return lock(*arguments)

    with SOURCES[source](level), mock.patch.object(actions, "lock_states_and_sequences", lock_after_a_write):
        operations.cancel([ready.pk])

    assert job_row(ready).state == JobState.CANCELLED


@pytest.mark.parametrize("source", SOURCES)
class TestAtRepeatableRead:
    @pytest.fixture(autouse=True)
    def _strict(self, other, source):
        with SOURCES[source]("REPEATABLE READ"):
            yield

    def test_our_transaction_has_no_snapshot(self, other):
        with write_transaction("default"):
            assert sees_a_later_commit(other)

    def test_a_callers_transaction_keeps_its_level_before_its_first_statement(self, other):
        with transaction.atomic(), write_transaction("default"):
            assert not sees_a_later_commit(other)

    def test_a_callers_transaction_without_autocommit_keeps_its_level(self, other):
        transaction.set_autocommit(False)
        with write_transaction("default"):
            assert not sees_a_later_commit(other)

    @pytest.mark.parametrize("statement", ["SELECT 1", "DELETE FROM app_account"])
    @pytest.mark.parametrize("rolls_back", [False, True])
    def test_the_projects_next_transaction_has_its_level(self, other, statement, rolls_back):
        with write_transaction("default"):
            execute(statement)
            transaction.set_rollback(rolls_back)

        with transaction.atomic():
            assert not sees_a_later_commit(other)


def test_it_takes_no_query_at_the_default_level():
    connection.ensure_connection()

    with CaptureQueriesContext(connection) as queries, write_transaction("default"):
        pass

    assert [each["sql"] for each in queries] == ["BEGIN", "COMMIT"]
