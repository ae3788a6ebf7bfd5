"""Keys are found, held and forgotten by their indexes, however many there are (G12)."""

from __future__ import annotations

from copy import copy

import pytest
from django.db import connection

from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Key
from django_backwave.store.enqueue.prepared_enqueues import execute_prepared_enqueue
from django_backwave.store.enqueue.records import EnqueueCommand
from django_backwave.store.enqueue.unique import existing_jobs
from django_backwave.store.maintenance import key_retention
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel, requeue
from tests.store.keyed_jobs import enqueue, enqueue_one, keyed_job
from tests.support.factories import NOW, now_plus
from tests.support.fresh_databases import use_fresh_database
from tests.support.query_plans import buffers_read, capture_statements, explain_analyze, plan_nodes

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.slow,
    pytest.mark.usefixtures("large_job_table"),
    pytest.mark.fresh_database,
]

TABLES = tuple(model._meta.db_table for model in (Job, Key, Attempt))
on_postgres = pytest.mark.only_on("postgres")
on_sqlite = pytest.mark.only_on("sqlite")

# Of each ten jobs nine have a key: one is ready, one runs, the others have succeeded. One has none.
JOBS = """
    INSERT INTO {table} (id, name, queue, priority, payload, enqueued_at, due_at, max_attempts,
        backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause, state, worker, lease_expires_at,
        finished_at, key, generation)
    SELECT gen_random_uuid(), 'shop.send_receipt', 'queue-' || n % 5, 0, '{{}}', now(), now(), 3, 2, 300, 0.2,
           0, 0, '', CASE n % 10 WHEN 0 THEN {ready} WHEN 1 THEN {running} ELSE {succeeded} END,
           CASE n % 10 WHEN 1 THEN 'host:1:a' ELSE '' END, CASE n % 10 WHEN 1 THEN now() END,
           CASE WHEN n % 10 > 1 THEN now() END, CASE WHEN n % 10 < 9 THEN 'k' || n END,
           CASE WHEN n % 10 < 9 THEN 1 END
      FROM generate_series(0, 99999) n
"""
# Of each ten keys nine have those jobs; one has been pruned, for ever or with a window that is not over.
KEYS = """
    INSERT INTO {table} (id, queue, key, name, generation, job_id, enqueued_at, forget_at, used_at,
        settled_as)
    SELECT gen_random_uuid(), 'queue-' || n % 5, 'k' || n, 'shop.send_receipt', 1,
           gen_random_uuid(), now(), CASE WHEN n % 20 = 9 THEN now() + '1 day'::interval END, now(),
           CASE n % 10 WHEN 9 THEN {succeeded} END
      FROM generate_series(0, 99999) n
"""
# Each job that has succeeded has a history: a table that is known to be empty is read whole, and rightly so.
ATTEMPTS = """
    INSERT INTO {table} (job_id, number, worker, finished_at, outcome, error_class, message, traceback)
    SELECT id, 1, 'host:1:a', now(), 'succeeded', '', '', '' FROM {jobs} WHERE state = {succeeded}
"""


@pytest.fixture(scope="module")
def large_job_table(django_db_setup, django_db_blocker):
    """Fill the tables with 100,000 jobs and as many keys."""
    if connection.vendor != "postgresql":
        yield
        return
    states = {state.name.lower(): state.value for state in JobState}
    with django_db_blocker.unblock(), use_fresh_database():
        with connection.cursor() as cursor:
            for sql, table in zip((JOBS, KEYS, ATTEMPTS), TABLES, strict=True):
                cursor.execute(sql.format(table=table, jobs=TABLES[0], **states))
                cursor.execute(f"VACUUM ANALYZE {table}")
        yield


def capture_job_statements(call):
    """Return what a call sends to our tables, and undo what it did."""
    return [
        (sql, params) for sql, params in capture_statements(call) if any(table in sql for table in TABLES)
    ]


def assert_uses_indexes(call, *indexes, most=60):
    """Assert that no statement of a call reads a whole table, that these indexes serve, and few pages."""
    used = set()
    for sql, params in capture_job_statements(call):
        root = explain_analyze(sql, params)
        scans = [node for node in plan_nodes(root) if node["Node Type"] == "Seq Scan"]
        assert not [node for node in scans if node["Relation Name"] in TABLES], sql
        assert buffers_read(root) < most, (buffers_read(root), sql)
        used |= {node["Index Name"] for node in plan_nodes(root) if "Index Name" in node}
        used |= {name for node in plan_nodes(root) for name in node.get("Conflict Arbiter Indexes", ())}
    assert set(indexes) <= used, used


KEY = Key._meta.db_table + "_pkey"
JOB = Job._meta.db_table + "_pkey"


@on_postgres
@pytest.mark.usefixtures("planner_settings")
class TestPostgres:
    def test_fixture_has_100000_jobs_and_keys(self):
        assert Job.objects.count() == Key.objects.count() == 100_000
        assert Attempt.objects.count() == 80_000
        assert Job.objects.filter(key__isnull=False).count() == 90_000

    def test_keyed_enqueue_uses_indexes(self):
        enqueue()
        assert_uses_indexes(enqueue, KEY, "backwave_unfinished_key", JOB)
        assert_uses_indexes(lambda: enqueue(on_conflict="replace"), KEY, "backwave_unfinished_key", JOB)
        assert_uses_indexes(lambda: enqueue(key="another"), KEY)

    def test_repeated_prepared_enqueue_uses_the_key_index(self):
        command = EnqueueCommand(keyed_job("prepared"), "the work", now_plus(300), now_plus(600))
        execute_prepared_enqueue(command, using="default", now=NOW)
        assert_uses_indexes(lambda: execute_prepared_enqueue(command, using="default", now=NOW), KEY)

    def test_an_enqueue_reads_none_of_the_generations_that_have_ended(self):
        """One per minute, kept for a week."""
        enqueue_one(window="unfinished")
        ended = Job.objects.get(key="k")
        ended.state, ended.finished_at = JobState.SUCCEEDED, NOW
        copies = []
        for number in range(2, 10_000):
            ended.pk, ended.generation = new_id(), number
            copies.append(copy(ended))
        Job.objects.bulk_create(copies)
        assert_uses_indexes(lambda: enqueue(window="unfinished"), KEY, "backwave_unfinished_key", JOB)
        cancel([enqueue_one(window="unfinished").job_id], using="default", now=NOW)
        last = Job.objects.filter(key="k").latest("generation")
        assert_uses_indexes(
            lambda: requeue([last.pk], using="default", now=NOW), "backwave_unfinished_key", JOB
        )

    def test_keyed_batch_uses_the_unfinished_key_index(self):
        batch = [keyed_job(f"n{number}") for number in range(50)]
        enqueue(*batch)
        again = [keyed_job(f"n{number}") for number in range(50)]
        assert_uses_indexes(lambda: enqueue(*again), "backwave_unfinished_key", most=1500)

    def test_prune_keys_uses_the_key_forget_index(self):
        """Past nothing that is kept."""
        job_id = enqueue_one(window="unfinished").job_id
        cancel([job_id], using="default", now=NOW)
        prune(keep_done=1.0, keep_dead=1.0, using="default", now=now_plus(9))
        calls = [
            lambda: key_retention.prune_keys(using="default", now=now_plus(9)),
            lambda: key_retention.prune_keys(using="default", now=now_plus(9), limit=10),
        ]
        for call in calls:
            assert_uses_indexes(call, "backwave_key_forget")

    def test_requeue_uses_the_unfinished_key_index(self):
        job_id = enqueue_one().job_id
        cancel([job_id], using="default", now=NOW)
        assert_uses_indexes(
            lambda: requeue([job_id], using="default", now=NOW), "backwave_unfinished_key", JOB
        )

    def test_record_final_states_uses_indexes(self):
        job_id = enqueue_one().job_id
        cancel([job_id], using="default", now=NOW)
        assert_uses_indexes(lambda: existing_jobs.record_final_states([job_id], using="default"), KEY, JOB)

    def test_enqueue_uses_the_index_even_when_many_rows_share_its_key(self):
        """A planner that expects a match in every few rows may walk the table for the first one."""
        enqueue_one()
        with connection.cursor() as cursor:
            cursor.execute(
                f"UPDATE {TABLES[0]} SET key = 'k', queue = 'default' WHERE state = %s AND key ~ '[234]$'",  # noqa: S608
                [JobState.SUCCEEDED.value],
            )
            cursor.execute(f"UPDATE {TABLES[0]} SET queue = 'default'")  # noqa: S608
            cursor.execute(f"ANALYZE {TABLES[0]}")

        assert_uses_indexes(enqueue, "backwave_unfinished_key", JOB)


@on_sqlite
def test_sqlite_key_queries_do_no_table_scan():
    """There, too, each statement searches by an index."""
    job_id = enqueue_one().job_id
    for sql, params in [
        *capture_job_statements(enqueue),
        *capture_job_statements(lambda: key_retention.prune_keys(using="default", now=NOW)),
        *capture_job_statements(lambda: existing_jobs.record_final_states([job_id], using="default")),
    ]:
        if sql.startswith("INSERT"):
            continue
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN QUERY PLAN {sql}", params)
            steps = [step for *_, step in cursor.fetchall()]
        assert not [step for step in steps if step.startswith("SCAN")], (steps, sql)
