"""What people ask of keys goes along the key's index, however many jobs lie beside."""

from __future__ import annotations

import json
import re

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.operate import run_again
from django_backwave.store.reads import generations
from tests.support.bulk_jobs import JOB_TABLE, filled_job_table
from tests.support.query_plans import capture_statements

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("postgres", "sqlite"), pytest.mark.fresh_database]

# One in three has no key, one in three a key of its own, one in three a key that all of these share.
COLUMNS = """id, name, queue, priority, payload, enqueued_at, due_at, max_attempts, backoff_base, backoff_cap,
    backoff_jitter, attempt, failures, cause, state, worker, finished_at, key, generation"""
VALUES = f"""'shop.job', 'queue-' || (n % 7), 0, '{{{{}}}}', {{at}}, {{at}}, 3, 2, 300, 0.2, 1, 0, '',
    CASE WHEN n % 100 = 1 THEN {JobState.READY} ELSE {JobState.SUCCEEDED} END, '', {{at}},
    CASE n % 3 WHEN 0 THEN NULL WHEN 1 THEN 'own:' || n ELSE 'all' END,
    CASE n % 3 WHEN 0 THEN NULL ELSE n END"""
FILL = {
    "postgresql": f"INSERT INTO {JOB_TABLE} ({COLUMNS}) "  # noqa: S608
    f"SELECT gen_random_uuid(), {VALUES.format(at='now()')} "
    "FROM generate_series(0, 59999) n",
    "sqlite": f"WITH RECURSIVE r(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 59999) "  # noqa: S608
    f"INSERT INTO {JOB_TABLE} ({COLUMNS}) SELECT lower(hex(randomblob(16))), "
    f"{VALUES.format(at="'2026-01-01 00:00:00'")} FROM r",
}

QUESTIONS = {
    "listed": lambda: generations.list_generations("queue-3", "all", limit=21, using="default"),
    "unfinished": lambda: generations.newest_unfinished("queue-1", "own:1", using="default"),
    "with key": lambda: generations.job_ids_with_key("all", limit=1000, using="default"),
    "with key and queue": lambda: generations.job_ids_with_key("all", "queue-3", limit=1000, using="default"),
    "queues of": lambda: generations.queues_with_key("all", using="default"),
}

#: A step that reads all jobs. PostgreSQL reads the other tables whole, for they are empty here.
READS_ALL = re.compile(rf"'Seq Scan'[^{{}}]*'Relation Name': '{JOB_TABLE}'|SCAN django")


@pytest.fixture(scope="module")
def large_job_table(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock(), filled_job_table(FILL):
        yield


def capture_query_plans(call):
    """Return the plan of each statement on jobs."""
    answers = []
    sent = capture_statements(lambda: answers.append(call()))
    assert all(answers)
    word = "EXPLAIN (FORMAT JSON)" if connection.vendor == "postgresql" else "EXPLAIN QUERY PLAN"
    with connection.cursor() as cursor:
        for sql, params in sent:
            if JOB_TABLE in sql:
                cursor.execute(f"{word} {sql}", params)
                yield json.dumps([list(map(str, told)) for told in cursor.fetchall()])


@pytest.mark.usefixtures("large_job_table")
@pytest.mark.parametrize("question", QUESTIONS.values(), ids=QUESTIONS)
def test_key_lookups_use_an_index(question):
    told = list(capture_query_plans(question))

    assert told
    for plan in told:
        assert not READS_ALL.search(plan)
        if "ANY(state) AND key=?" not in plan:  # SQLite 3.54 takes the other index, and sorts the key's jobs
            assert "backwave_key" in plan, plan
            assert "TEMP B-TREE" not in plan


@pytest.mark.usefixtures("large_job_table")
def test_run_again_does_no_full_table_scan():
    job = Job.objects.get(key="own:4")

    told = list(capture_query_plans(lambda: run_again.run_again([job.pk], using="default")))

    assert told
    for plan in told:
        assert not READS_ALL.search(plan), plan
