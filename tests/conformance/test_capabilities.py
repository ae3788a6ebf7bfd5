"""The table of capabilities is true: the database itself is asked."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_backwave.models import Job
from django_backwave.store.database import clock
from tests.conformance.capabilities import CAPABILITIES, may_skip, skip_reason
from tests.support.databases import chosen_database
from tests.support.factories import ready_job, second_connection

pytestmark = [pytest.mark.guarantee("capabilities"), pytest.mark.django_db(transaction=True)]


def has_row_locks() -> bool:
    one, two = ready_job(), ready_job()
    with second_connection() as other:
        if connection.vendor == "sqlite":
            with connections[other].cursor() as cursor:
                cursor.execute("PRAGMA busy_timeout = 0")
        with transaction.atomic():
            Job.objects.filter(pk=one.pk).update(priority=1)
            try:
                with transaction.atomic(using=other):
                    Job.objects.using(other).filter(pk=two.pk).update(priority=1)
            except DatabaseError:
                return False
            return True


def has_server_clock() -> bool:
    try:
        clock._host_now, kept = (lambda: datetime(2000, 1, 1, tzinfo=UTC)), clock._host_now
        return clock.read("default").year > 2000
    finally:
        clock._host_now = kept


def supports_single_statement_claim() -> bool:
    ready_job()
    sql = """
        WITH pick AS (SELECT id FROM django_backwave_job LIMIT 1 FOR UPDATE SKIP LOCKED)
        UPDATE django_backwave_job j SET priority = 1 FROM pick WHERE j.id = pick.id RETURNING j.id"""
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(sql)
            return len(cursor.fetchall()) == 1
    except DatabaseError:
        return False


PROBES = {
    "row_locks": has_row_locks,
    "server_clock": has_server_clock,
    "one_statement": supports_single_statement_claim,
}


def test_each_capability_has_a_probe():
    assert PROBES.keys() == CAPABILITIES.keys()


@pytest.mark.parametrize("name", CAPABILITIES)
def test_capability_table_matches_the_probed_database(name):
    assert PROBES[name]() is (chosen_database() in CAPABILITIES[name][1])


def test_only_a_missing_capability_is_a_valid_skip_reason():
    assert may_skip(skip_reason(["row_locks"]), "sqlite")
    assert not may_skip(skip_reason(["row_locks"]), "postgres")
    assert not may_skip("needs patience", "sqlite")
    assert not may_skip("only on postgres", "sqlite")
