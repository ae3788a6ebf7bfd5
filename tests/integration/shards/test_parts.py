"""A job waits for parts in its own shard only."""

import pytest

from django_backwave import job
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.shards.jobs import tick
from tests.integration.shards.support import SHARDED

pytestmark = [*SHARDED, pytest.mark.repeat_on("postgres", "mysql")]


@job(takes_context=True, steps=["tick"])
def wait_for_tick(context, **options):
    return context.wait_for("tick", tick.using(**options).enqueue, 7)[0].output


def job_counts():
    return [Job.objects.using(alias).count() for alias in ("eu", "us")]


def test_parts_go_to_the_shard_of_their_job():
    wait_for_tick.using(database="us").enqueue()

    assert (run_jobs(replay=True)[-1].result.output, job_counts()) == (7, [0, 2])


@pytest.mark.parametrize(
    ("options", "error"), [({}, "ForeignTransaction"), ({"outbox": "us"}, "InvalidStep")]
)
def test_a_part_in_another_shard_is_refused(options, error):
    wait_for_tick.using(database="us").enqueue(database="eu", **options)

    [run] = run_jobs(raise_errors=False)

    assert (type(run.error).__name__, job_counts()) == (error, [0, 1])
