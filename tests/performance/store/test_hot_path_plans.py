"""The statements of the hot paths use their indexes, whatever else lies in the table (G12)."""

from __future__ import annotations

import re
from itertools import islice

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.claim.claim import scan
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.maintenance.expire import expire, expire_dead_worker, expire_waiting
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.maintenance.sweep_precheck import find_pending_work
from django_backwave.store.running.heartbeat import renew
from tests.store.maintenance.support import SWEEP_QUERY_BUILDERS
from tests.support.bulk_jobs import filled_job_table
from tests.support.factories import (
    NOW,
    WORKER,
    claim,
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
)
from tests.support.query_plans import (
    JOB_TABLE,
    assert_indexed,
    buffers_read,
    explain_analyze,
    job_table_statements,
    plan_nodes,
)

pytestmark = [pytest.mark.django_db, pytest.mark.fresh_database]

on_postgres = pytest.mark.only_on("postgres")
on_sqlite = pytest.mark.only_on("sqlite")

# Of each ten rows three are due in the future at a higher priority, two are due, four have ended
# and one is running; of those that run one in ten has a lease that lapsed. Of the future ones one in thirty
# has expired, and all that have ended would have.
CROWD = f"""
    INSERT INTO {JOB_TABLE} (id, name, queue, priority, payload, enqueued_at, due_at, max_attempts,
        backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause,
        state, worker, lease_expires_at, finished_at, expires_at)
    SELECT gen_random_uuid(), 'shop.send_receipt', 'queue-' || n / 10 % 5, part.priority, '{{}}',
           now() - '9 days'::interval, now() + part.due_in * (n % 1000 + 1), 3, 2, 300, 0.2, 0, 0, '',
           part.state, CASE part.state WHEN {JobState.RUNNING} THEN 'host:1:a' ELSE '' END,
           CASE part.state WHEN {JobState.RUNNING} THEN now() + part.ends END,
           CASE part.state WHEN {JobState.SUCCEEDED} THEN now() - '1 day'::interval * (n % 1000) END,
           CASE WHEN n % 100 = 0 THEN now() - '1 minute'::interval * (n % 1000 + 1)
                WHEN part.state = {JobState.SUCCEEDED} THEN now() - '2 days'::interval END
      FROM generate_series(0, 99999) n
     CROSS JOIN LATERAL (SELECT
           CASE WHEN n % 10 < 3 THEN 50 ELSE n / 10 % 3 END AS priority,
           CASE WHEN n % 10 < 3 THEN '1 minute'::interval ELSE '-1 minute'::interval END AS due_in,
           CASE WHEN n % 10 < 5 THEN {JobState.READY} WHEN n % 10 < 9 THEN {JobState.SUCCEEDED}
                ELSE {JobState.RUNNING} END AS state,
           CASE WHEN n % 100 = 9 THEN '-1 hour'::interval ELSE '1 hour'::interval END AS ends) part
"""  # noqa: S608


@pytest.fixture(scope="module")
def large_job_table(django_db_setup, django_db_blocker):
    """Fill the table with 100,000 jobs, 30,000 of them due in the future at a higher priority."""
    with django_db_blocker.unblock(), filled_job_table({"postgresql": CROWD}):
        yield


@on_postgres
@pytest.mark.slow
@pytest.mark.usefixtures("large_job_table", "planner_settings")
class TestPostgres:
    def test_fixture_has_100000_jobs(self):
        assert Job.objects.count() == 100_000
        assert Job.objects.filter(state=JobState.READY, priority=50).count() == 30_000

    @pytest.mark.parametrize(("limit", "bound"), [(1, 150), (10, 300), (100, 3000)])
    def test_claim_uses_the_claim_index(self, limit, bound):
        """A claim walks its index from one priority to the next, past all that is not due yet."""
        [statement] = job_table_statements(claim, "queue-1", limit, worker=WORKER, lease=60)

        root = explain_analyze(*statement)

        assert root["Plans"]
        assert_indexed(root, "backwave_claim")
        assert buffers_read(root) < bound
        for node in plan_nodes(root):
            if node["Node Type"].endswith("Sort"):
                assert not [each for each in plan_nodes(node) if each["Node Type"] == "LockRows"]

    def test_a_claim_of_ten_locks_ten(self):
        """A claim locks the rows that it takes, and none of another priority beside them."""
        [statement] = job_table_statements(claim, "queue-1", 10, worker=WORKER, lease=60)

        locking = [
            node for node in plan_nodes(explain_analyze(*statement)) if node["Node Type"] == "LockRows"
        ]

        assert sum(node["Actual Rows"] * node["Actual Loops"] for node in locking) == 10

    @pytest.mark.parametrize("queues", [None, ["queue-1", "queue-4", "none"]], ids=["all", "given"])
    def test_scan_uses_the_claim_and_waiting_indexes(self, queues):
        """An idle poll takes a few index steps for each queue and priority."""
        [statement] = job_table_statements(scan, queues)

        root = explain_analyze(*statement)

        assert_indexed(root, "backwave_claim", "backwave_waiting")
        assert buffers_read(root) < 300

    def test_lease_sweep_uses_the_lease_index_without_sorting(self):
        """The sweep reads lapsed leases only, first come first."""
        select, *_ = job_table_statements(expire, jitter=float, limit=10)

        root = explain_analyze(*select)

        assert_indexed(root, "backwave_lease")
        assert not [node for node in plan_nodes(root) if node["Node Type"].endswith("Sort")]
        assert buffers_read(root) < 100

    def test_find_pending_work_uses_its_indexes_and_reads_few_pages(self):
        """It reads the first entry of each small index."""
        [statement] = job_table_statements(find_pending_work, SWEEP_QUERY_BUILDERS)

        root = explain_analyze(*statement)

        assert_indexed(root, "backwave_lease", "backwave_expiry", "backwave_latching")
        assert buffers_read(root) < 100

    def test_expiry_sweep_uses_the_expiry_index_without_sorting(self):
        """The sweep reads what has expired and not started, first come first; the history costs nothing."""
        assert Job.objects.filter(state=JobState.READY, expires_at__isnull=False).count() == 1_000
        select, lock, update, *_ = job_table_statements(expire_waiting, limit=10)

        root = explain_analyze(*select)

        assert_indexed(root, "backwave_expiry")
        assert not [node for node in plan_nodes(root) if node["Node Type"].endswith("Sort")]
        assert buffers_read(root) < 100
        for statement in (lock, update):
            assert_indexed(explain_analyze(*statement), "django_backwave_job_pkey")

    def test_idle_expiry_sweep_does_not_read_finished_jobs(self):
        """Tens of thousands of jobs that expired long after their end are not even looked at."""
        Job.objects.filter(state=JobState.READY, expires_at__isnull=False).update(expires_at=None)

        for statement in job_table_statements(expire_waiting):
            root = explain_analyze(*statement)

            assert_indexed(root, "backwave_expiry")
            assert buffers_read(root) < 2_100  # the entries just now updated are still in it

    def test_prune_uses_the_finished_index_without_sorting(self):
        """The prune reads the oldest jobs of a state only."""
        question, _window, select, *_ = job_table_statements(
            prune, keep_done=86400 * 900.0, keep_dead=None, limit=10
        )

        for root in (explain_analyze(*question), explain_analyze(*select)):
            assert_indexed(root, "backwave_finished")
            assert not [node for node in plan_nodes(root) if node["Node Type"].endswith("Sort")]
            assert buffers_read(root) < 100

    def test_release_and_expire_dead_worker_use_the_lease_index(self):
        """Of what one worker holds, however much is kept; its own connections sort nothing."""
        for call, given in ((release_unknown_leases, [[]]), (expire_dead_worker, [])):
            options = {"worker": "nobody"} if given else {"ordered": True, "jitter": float}
            select, *_ = job_table_statements(call, *(given or ["nobody"]), **options)

            root = explain_analyze(*select)

            assert_indexed(root, "backwave_lease")
            assert buffers_read(root) < 4_000  # ten thousand run, of other workers

    def test_settle_and_renew_use_the_primary_key(self):
        """A batch of outcomes or renewals reads the rows it is about, and no others."""
        jobs = claim("queue-1", 100, worker=WORKER, lease=60, using="default")
        reports = [make_report(job) for job in jobs]
        held = {job.key: None for job in jobs}

        def settle(using):
            settle_reports(*reports, using=using, now=None)

        [settling] = job_table_statements(settle)
        [renewing] = job_table_statements(renew, held, worker=WORKER, lease=60)

        for statement in (renewing, settling):
            root = explain_analyze(*statement)
            assert_indexed(root, "django_backwave_job_pkey")
            assert buffers_read(root) < 100 * 60


def query_plan(sql, params):
    """Return how SQLite means to run a statement, a line for each step."""
    with connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN QUERY PLAN {sql}", params)
        return [row[-1] for row in cursor.fetchall()]


@on_sqlite
class TestSqlite:
    CALLS = {
        "claim": ("backwave_claim", claim, ["default", 5], {"worker": WORKER, "lease": 60}),
        "claim without names": (
            "backwave_claim",
            store_claim,
            [ClaimRequest("default", 5, 5, 60, ("a",))],
            {"worker": WORKER},
        ),
        "scan": ("backwave_claim", scan, [None], {}),
        "scan of given queues": ("backwave_claim", scan, [["default"]], {}),
        "sweep of expired jobs": ("backwave_expiry", expire_waiting, [], {"limit": 5}),
        "sweep": ("backwave_lease", expire, [], {"jitter": float, "limit": 5}),
        "prune": ("backwave_finished", prune, [], {"keep_done": 9.0, "keep_dead": 9.0}),
    }

    @pytest.mark.parametrize(("index", "call", "args", "options"), CALLS.values(), ids=CALLS)
    def test_sqlite_queries_use_their_index_without_sorting(self, index, call, args, options):
        """On SQLite each of them searches its index, and sorts nothing."""
        for number in range(3):
            ready_job(priority=number)
            job_with_expired_lease()
        ready_job(state=JobState.SUCCEEDED, finished_at=now_plus(-99))

        sent = job_table_statements(call, *args, now=NOW, **options)

        steps = [step for statement in sent for step in query_plan(*statement)]
        assert any(index in step for step in islice(steps, 3))
        for step in steps:
            assert not step.startswith(f"SCAN {JOB_TABLE}") or "USING" in step
            assert "TEMP B-TREE" not in step


@pytest.mark.only_on("sqlite", "mysql")
def test_find_pending_work_uses_an_index_for_each_subquery():
    for _ in range(100):
        ready_job(state=JobState.SUCCEEDED, finished_at=NOW, expires_at=NOW)
    [(sql, params)] = job_table_statements(find_pending_work, SWEEP_QUERY_BUILDERS)

    with connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN {'QUERY PLAN' * (connection.vendor == 'sqlite')} {sql}", params)
        steps = [" ".join(map(str, step)) for step in cursor.fetchall()]

    of_jobs = [step for step in steps if JOB_TABLE in step]
    assert len(of_jobs) == 4
    assert all(re.search("backwave_(lease|expiry|latching)", step) for step in of_jobs), steps
    assert not [step for step in steps if re.search("TEMP B-TREE|filesort| ALL ", step)]
