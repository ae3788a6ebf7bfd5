"""Helpers and fixtures for tests that read query plans or statistics."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from django.db import connection, transaction

from django_backwave.models import Job
from django_backwave.store.postgres import plan_cache
from tests.support.fresh_databases import require_fresh_database

JOB_TABLE = Job._meta.db_table
FULL_TABLE_SCAN = ("Seq Scan", JOB_TABLE)


@pytest.fixture(params=["project", "worker"])
def planner_settings(request, db):
    """Plan as on a connection of the project, and as on a worker's own, which keeps what it has planned."""
    if request.param == "worker":
        with connection.cursor() as cursor:
            for parameter, value in plan_cache.PLANNER_SETTINGS.items():
                cursor.execute(f"SET LOCAL {parameter} = {value}")


def job_table_statements(call, *args, **options):
    """Return what a call sends to the jobs' table, as it sends it, and undo what it did."""
    sent = capture_statements(lambda: call(*args, using="default", **options))
    return [(sql, params) for sql, params in sent if JOB_TABLE in sql]


def capture_statements(call):
    """Return what a call sends to the database, as it sends it, and undo what it did."""
    sent = []

    def record(execute, sql, params, many, context):
        sent.append((sql, params))
        return execute(sql, params, many, context)

    with transaction.atomic():
        with connection.execute_wrapper(record):
            call()
        transaction.set_rollback(True)
    return sent


def explain_analyze(sql, params):
    """Run a statement, undo it, and return the plan that it ran by."""
    require_fresh_database()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SHOW plan_cache_mode")
        if cursor.fetchone() == ("force_generic_plan",) and isinstance(params, dict):  # by plans.fetch
            statement = plan_cache._build_prepared_statement("tried", sql)
            cursor.execute(statement.prepare)
            sql, params = statement.execute, [params[name] for name in statement.parameters]
        cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}", params)
        [[told]] = cursor.fetchall()
        cursor.execute("DEALLOCATE ALL")
        transaction.set_rollback(True)
    [result] = json.loads(told) if isinstance(told, str) else told
    return result["Plan"]


def plan_nodes(root) -> Iterator[dict]:
    yield root
    for child in root.get("Plans", ()):
        yield from plan_nodes(child)


def buffers_read(root):
    return root["Shared Hit Blocks"] + root["Shared Read Blocks"]


def assert_indexed(root, *indexes):
    """Assert that a plan reads jobs by these indexes, and never the whole table."""
    assert not [
        node for node in plan_nodes(root) if (node["Node Type"], node.get("Relation Name")) == FULL_TABLE_SCAN
    ]
    used = {node["Index Name"] for node in plan_nodes(root) if "Index Name" in node}
    assert set(indexes) <= used
