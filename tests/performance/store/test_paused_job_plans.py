"""A claim past 100,000 jobs of a paused name costs a bounded number of reads (G12)."""

from __future__ import annotations

import pytest

from django_backwave.core.states import JobState
from django_backwave.store.claim.claim import claim
from django_backwave.store.common import paused_names
from django_backwave.store.common.claim_types import ClaimRequest
from tests.support.bulk_jobs import filled_job_table
from tests.support.factories import WORKER, ready_job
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
    pytest.mark.fresh_database,
]

# All of one instant, as `enqueue_many` writes them.
PAUSED = f"""
    INSERT INTO {JOB_TABLE} (id, name, queue, priority, payload, enqueued_at, due_at, max_attempts,
        backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause, state, worker)
    SELECT gen_random_uuid(), 'paused', 'paused', 0, '{{}}', now(), now() - '1 hour'::interval, 3,
           2, 300, 0.2, 0, 0, '', {JobState.READY}, ''
      FROM generate_series(1, 100000)
"""  # noqa: S608


@pytest.fixture(scope="module")
def large_job_table(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock(), filled_job_table({"postgresql": PAUSED}):
        yield


def make_claim_request(start_after=()):
    """Return the order that leaves the paused name alone."""
    return ClaimRequest("paused", 10, 10, 60, ("paused",), start_after)


@pytest.mark.usefixtures("large_job_table", "planner_settings")
def test_claim_behind_100000_paused_jobs_reads_one_window_per_call():
    """100,000 paused jobs stand first: each claim reads one window of them, and goes on behind it."""
    calls = job_table_statements(claim, make_claim_request(), worker=WORKER)

    for statement in calls:
        root = explain_analyze(*statement)
        assert buffers_read(root) < 2 * paused_names.WINDOW_SIZE + 200
        for node in plan_nodes(root):
            assert node["Actual Rows"] <= paused_names.WINDOW_SIZE
            assert node.get("Rows Removed by Filter", 0) <= paused_names.WINDOW_SIZE
        assert_indexed(root)
    assert_indexed(explain_analyze(*calls[-1]), "backwave_claim")

    ready_job(queue="paused", name="other", now=None)
    start_after, looks, taken = (), 0, []
    while not taken:
        before = start_after
        found = claim(make_claim_request(start_after), worker=WORKER, using="default")
        looks, taken, start_after = looks + 1, found.jobs, found.start_after
        assert taken or start_after != before
    assert [job.name for job in taken] == ["other"]
    assert looks == 100_000 // paused_names.WINDOW_SIZE + 1
    deep = job_table_statements(claim, make_claim_request(start_after), worker=WORKER)
    assert sum(buffers_read(explain_analyze(*statement)) for statement in deep) < 100, (
        "the next look is cheap"
    )
