"""`run_jobs_immediately()` with shards."""

import pytest
from django.db import connections, transaction

from django_backwave import on_shard
from django_backwave.testing import run_jobs_immediately
from tests.integration.shards import jobs
from tests.integration.shards.support import SHARDED, entry_keys

pytestmark = [*SHARDED, pytest.mark.repeat_on("postgres", "mysql")]


def test_a_job_runs_in_its_shard_when_that_shards_transaction_ends():
    with run_jobs_immediately(), transaction.atomic(using="us"):
        result = jobs.report_shard.enqueue()

    assert result.output == "us"


def test_jobs_follow_outboxes_into_other_shards_also_inside_on_shard():
    connections.close_all()

    with run_jobs_immediately(), on_shard("eu"):
        jobs.forward_through_shards.enqueue("us", "asia")

    assert [entry_keys(alias) for alias in ("eu", "us", "asia")] == [["hop:2"], ["hop:1"], ["hop:0"]]
