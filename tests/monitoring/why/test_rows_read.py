"""An answer reads a bounded number of rows. With `-s`, this also prints how long it takes."""

import os
from statistics import median
from timeit import repeat
from uuid import UUID

import pytest
from django.db import connection

from django_backwave import why
from django_backwave.core.states import JobState
from tests.monitoring.why.support import JOB_NAME, register_live_worker
from tests.support.bulk_jobs import JOB_TABLE, filled_job_table
from tests.support.factories import now_plus
from tests.support.query_plans import capture_statements, plan_nodes

pytestmark = [pytest.mark.django_db, pytest.mark.slow, pytest.mark.only_on("postgres")]

ROWS = int(os.environ.get("BACKWAVE_TEST_ROWS", 200_000))

# The newest tenth is due, all at one instant. Another tenth is more urgent, but due tomorrow.
FILL = f"""
    INSERT INTO {JOB_TABLE} (id, name, queue, payload, enqueued_at, max_attempts, backoff_base, backoff_cap,
        backoff_jitter, attempt, failures, cause, worker, priority, due_at, state)
    SELECT lpad(to_hex(n), 32, '0')::uuid, '{JOB_NAME}', 'mail', '[]', now() - interval '1 hour',
           3, 2, 300, 0, 0, 0, '', '',
           (tenth = 8)::int, now() + (tenth = 8)::int * interval '1 day' - interval '1 hour',
           CASE WHEN tenth < 8 THEN {JobState.SUCCEEDED} ELSE {JobState.READY} END
      FROM (SELECT n, n / {ROWS // 10} AS tenth FROM generate_series(0, {ROWS - 1}) n) numbers
"""  # noqa: S608


@pytest.fixture(scope="module", autouse=True)
def _large_job_table(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock(), filled_job_table({"postgresql": FILL}):
        yield


@pytest.mark.parametrize(
    ("percent", "code"), [(99, "behind late"), (90, "not-known"), (85, "later"), (1, "succeeded")]
)
def test_why_queries_scan_a_bounded_number_of_rows(percent, code):
    register_live_worker(now=now_plus(1e10))
    job = UUID(int=ROWS * percent // 100)
    assert [each.code for each in why(job).reasons] == code.split()

    for sql, params in capture_statements(lambda: why(job)):
        if JOB_TABLE in sql:
            with connection.cursor() as cursor:
                cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", params)
                for node in plan_nodes(cursor.fetchone()[0][0]["Plan"]):
                    assert node["Actual Rows"] + node.get("Rows Removed by Filter", 0) <= 10_001, sql
    print(f"{code}: {median(repeat(lambda: why(job), number=1, repeat=21)) * 1000:.1f} ms")  # noqa: T201
