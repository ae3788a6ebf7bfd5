"""The doctor's advice after an interrupted concurrent index build on PostgreSQL."""

import re

import pytest
from django.db import OperationalError, connection, connections

from django_backwave.models import Tag
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.schema import check_schema
from tests.support.factories import second_connection

pytestmark = [pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]

TABLE = Tag._meta.db_table


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def interrupt(sql):
    """Run a concurrent build that times out while it waits for another transaction."""
    with second_connection() as other, connections[other].cursor() as cursor:
        cursor.execute(f"BEGIN; LOCK TABLE {TABLE} IN ROW EXCLUSIVE MODE")
        execute("SET lock_timeout = '50ms'")
        try:
            with pytest.raises(OperationalError, match="lock timeout"):
                execute(sql)
        finally:
            execute("RESET lock_timeout")
            cursor.execute("ROLLBACK")


@pytest.fixture(autouse=True)
def _own_index(transactional_db):
    execute(f"CREATE INDEX mine ON {TABLE} (value)")
    yield
    execute("DROP INDEX IF EXISTS mine, mine_ccnew, mine_ccnew1, mine_ccold, mine_ccold2, mine_ccnewer")


def schema_results():
    return list(check_schema(using="default"))


def follow_advice(result):
    for command in re.findall(r": ([A-Z]+ INDEX CONCURRENTLY \w+);", result.remedy):
        execute(command)


def test_the_copies_of_an_interrupted_reindex_are_a_warning_and_can_be_dropped():
    for _ in range(2):
        interrupt("REINDEX INDEX CONCURRENTLY mine")

    [result] = schema_results()

    assert result.severity is Severity.WARNING
    assert result.text.endswith("REINDEX CONCURRENTLY: mine_ccnew, mine_ccnew1.")
    assert "still running, wait" in result.remedy
    assert "Create" not in result.remedy
    follow_advice(result)
    follow_advice(*schema_results())
    assert schema_results() == []


@pytest.mark.parametrize(
    ("name", "severity", "command"),
    [
        ("mine_ccold", Severity.WARNING, "DROP"),
        ("mine_ccold2", Severity.WARNING, "DROP"),
        ("mine_ccnewer", Severity.ERROR, "REINDEX"),
    ],
)
def test_only_a_copy_is_dropped_and_any_other_invalid_index_is_rebuilt(name, severity, command):
    interrupt(f"CREATE INDEX CONCURRENTLY {name} ON {TABLE} (value)")

    [result] = schema_results()

    assert result.severity is severity
    assert f"{command} INDEX CONCURRENTLY {name};" in result.remedy
    assert "still running, wait" in result.remedy
    follow_advice(result)
    assert schema_results() == []


def test_a_copy_does_not_hide_another_invalid_index():
    interrupt("REINDEX INDEX CONCURRENTLY mine")
    interrupt(f"CREATE INDEX CONCURRENTLY mine_ccnewer ON {TABLE} (value)")

    [result] = schema_results()

    assert result.severity is Severity.ERROR
    follow_advice(result)
    assert schema_results() == []
