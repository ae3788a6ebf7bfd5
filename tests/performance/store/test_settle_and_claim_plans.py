"""A turn of the poller reads the rows that it is about, also when statistics know of no running job (G12).

On a table that was filled and analysed before any worker came, the planner takes the index of leases for all
but empty. A plan that leads over it, or that hashes the whole table, is right once and ten times slower from
then on: the connection keeps it.
"""

from __future__ import annotations

import pytest
from django.db import connection

from django_backwave.core.protocol import QueuePosition
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.settle.settle import settle_and_claim
from tests.support.bulk_jobs import filled_job_table
from tests.support.factories import UNROUTABLE_GRACE, WORKER, claim, make_report, settle_reports
from tests.support.query_plans import (
    JOB_TABLE,
    assert_indexed,
    buffers_read,
    explain_analyze,
    job_table_statements,
    plan_nodes,
)

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.only_on("postgres"),
    pytest.mark.slow,
    pytest.mark.usefixtures("planner_settings"),
    pytest.mark.fresh_database,
]

INDEXES = ("django_backwave_job_pkey", "backwave_claim")

FRESH = f"""
    INSERT INTO {JOB_TABLE} (id, name, queue, priority, payload, enqueued_at, due_at, max_attempts,
        backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause, state, worker)
    SELECT gen_random_uuid(), 'shop.send_receipt', 'fresh', 0, '{{}}', now(), now() - '1 hour'::interval, 3,
           2, 300, 0.2, 0, 0, '', {JobState.READY}, ''
      FROM generate_series(1, 10000)
"""  # noqa: S608


@pytest.fixture(scope="module")
def unstarted_jobs(django_db_setup, django_db_blocker):
    """Fill the table with 10,000 jobs of which none has ever run."""
    with django_db_blocker.unblock(), filled_job_table({"postgresql": FRESH}):
        yield


@pytest.fixture
def claimed_jobs(unstarted_jobs):
    """Claim fifty jobs."""
    return claim("fresh", 50, worker=WORKER, lease=60, using="default")


def assert_plan_reads_are_bounded(root, *, bound):
    assert_indexed(root)
    assert {node.get("Index Name") for node in plan_nodes(root)} <= {None, *INDEXES}
    assert buffers_read(root) < bound


@pytest.mark.parametrize("slots", [50, 10], ids=["for slots", "ahead"])
@pytest.mark.parametrize("behind", [False, True], ids=["from the head", "behind a place"])
def test_settle_and_claim_reads_are_bounded_with_stale_statistics(claimed_jobs, slots, behind):
    last = claimed_jobs[-1]
    past = (QueuePosition(last.priority, last.due_at, last.job_id),) if behind else ()
    request = ClaimRequest("fresh", 50, slots, 60, start_after=past)

    def turn(using):
        verdicts, taken = settle_and_claim(
            [make_report(job) for job in claimed_jobs],
            request,
            worker=WORKER,
            unroutable_grace=UNROUTABLE_GRACE,
            using=using,
        )
        assert (len(verdicts), len(taken.jobs)) == (50, 50)

    [statement] = job_table_statements(turn)
    root = explain_analyze(*statement)

    assert_plan_reads_are_bounded(root, bound=50 * 100)
    assert_indexed(root, *INDEXES)


def test_settle_reads_are_bounded_with_stale_statistics(claimed_jobs):
    [statement] = job_table_statements(
        lambda using: settle_reports(*map(make_report, claimed_jobs), using=using, now=None)
    )

    assert_plan_reads_are_bounded(explain_analyze(*statement), bound=50 * 60)


@pytest.mark.usefixtures("claimed_jobs")
def test_claim_reads_are_bounded_with_stale_statistics():
    [statement] = job_table_statements(store_claim, ClaimRequest("fresh", 50, 10, 60), worker=WORKER)

    assert_plan_reads_are_bounded(explain_analyze(*statement), bound=50 * 60)


@pytest.mark.usefixtures("claimed_jobs")
def test_multi_queue_claim_reads_are_bounded_with_stale_statistics():
    request = ClaimRequest(
        "nothing", 50, 10, 60, more_queues=("fresh", *(f"queue-{number}" for number in range(48)))
    )
    [statement] = job_table_statements(store_claim, request, worker=WORKER)

    assert_plan_reads_are_bounded(explain_analyze(*statement), bound=50 * 60)


@pytest.mark.usefixtures("claimed_jobs")
def test_fixture_statistics_show_no_running_jobs():
    """Or else the tests above test nothing."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT most_common_vals::text FROM pg_stats WHERE tablename = %s AND attname = 'state'",
            [JOB_TABLE],
        )
        assert cursor.fetchall() == [(f"{{{JobState.READY:d}}}",)]
    assert Job.objects.filter(state=JobState.RUNNING).count() == 50


@pytest.mark.usefixtures("unstarted_jobs")
def test_claim_with_start_after_does_not_read_earlier_rows():
    """Nine tenths of the queue stand there; to filter them out would cost what the hint is to spare."""
    last = Job.objects.order_by("due_at", "pk")[9000]
    request = ClaimRequest(
        "fresh", 50, 50, 60, start_after=(QueuePosition(last.priority, last.due_at, last.pk),)
    )
    [statement] = job_table_statements(store_claim, request, worker=WORKER)

    root = explain_analyze(*statement)

    assert_plan_reads_are_bounded(root, bound=50 * 60)
    assert max(node.get("Rows Removed by Filter", 0) for node in plan_nodes(root)) < 50
    assert max(node.get("Rows Removed by Index Recheck", 0) for node in plan_nodes(root)) < 50
