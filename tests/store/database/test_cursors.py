"""Our statements go through the project's cursor, whichever class that has."""

from unittest import mock

import psycopg
import pytest
from django.db import connection

from django_backwave import JobState, job
from django_backwave.models import Job, Mark
from tests.store.cursors import claim_and_run, trace_inserts
from tests.store.postgres.support import prepared_statements

pytestmark = pytest.mark.django_db(transaction=True)


@job(takes_context=True, steps=["first", "second"])
def marking(context):
    context.step("first", int)
    context.step("second", int)


@job(takes_context=True)
def mailing(context):
    with context.once("mail"):
        pass


@job(atomic=True)
def booking(): ...


class ServerBindingCursor(psycopg.Cursor):
    def mogrify(self, sql, params=None):
        """Projects add this for code that was written for psycopg2."""
        return psycopg.ClientCursor(self.connection).mogrify(sql, params)


class ClientBindingCursor(psycopg.ClientCursor):
    pass


def test_cursor_tracing_sees_every_mark_query():
    marking.enqueue()
    mailing.enqueue()

    with trace_inserts(Mark) as seen:
        claim_and_run("default")

    assert len(seen) == 4  # `once()` writes before and after its block


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    ("options", "keeps_plans"),
    [
        ({"server_side_binding": True}, False),
        ({"cursor_factory": psycopg.Cursor}, False),
        ({"cursor_factory": ServerBindingCursor}, False),
        ({"cursor_factory": ClientBindingCursor}, True),
        ({"cursor_factory": ClientBindingCursor, "server_side_binding": True}, True),
    ],
)
def test_marks_and_atomic_jobs_work_with_each_class_of_cursor(options, keeps_plans):
    with mock.patch.dict(connection.settings_dict["OPTIONS"], options):
        connection.close()
        try:
            for each in (marking, mailing, booking):
                each.enqueue()
            claim_and_run("default")
            assert bool(prepared_statements("default")) == keeps_plans
        finally:
            connection.close()

    assert Mark.objects.exclude(done_at=None).count() == 3
    assert Job.objects.get(name=booking.job_name).state == JobState.SUCCEEDED
