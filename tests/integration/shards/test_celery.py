"""Celery's tasks on shards."""

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction

from django_backwave import job, on_shard, why
from django_backwave.exceptions import ForeignTransaction, InvalidShard
from django_backwave.testing import enqueued_jobs, run_jobs
from tests.contrib.celery.conftest import celery_folder, tasks  # noqa: F401
from tests.integration.shards.support import ALIASES, SHARDED

pytestmark = [*SHARDED]


@pytest.fixture
def project(shards, tasks, settings):  # noqa: F811
    settings.BACKWAVE |= {"SHARDS": ALIASES}
    return tasks


def test_a_task_follows_the_transaction_and_its_chain_stays_in_that_shard(project):
    with transaction.atomic(using="us"):
        chain = (project.add.s(1, 2) | project.add.s(4)).delay()
    with transaction.atomic(using="eu"):
        project.add.delay(0, 0)
        transaction.set_rollback(True, using="eu")
    with transaction.atomic(using="eu"), transaction.atomic(using="us"), pytest.raises(ForeignTransaction):
        project.add.delay(0, 0)

    assert why(chain.parent.id).database == "us"
    assert ([run.result.database for run in run_jobs()], chain.result) == (["us", "us"], 7)


def test_on_shard_applies_to_coroutines_and_delay_on_commit(project):
    async def sends():
        project.add.delay(1, 1)

    with on_shard("eu"):
        async_to_sync(sends)()
        with transaction.atomic():
            project.add.delay_on_commit(2, 2)

    assert [each.database for each in enqueued_jobs()] == ["eu", "eu"]


def test_revoke_and_purge_reach_every_shard(project):
    sent = {}
    for alias in ("eu", "us", "africa"):
        with on_shard(alias):
            sent[alias] = project.add.delay(1, 1)

    sent["africa"].revoke()
    assert [each.database for each in enqueued_jobs()] == ["eu", "us"]
    assert (project.app.control.purge(), enqueued_jobs()) == (2, [])


@job(atomic=True)
def stores_a_result():
    with connection.cursor() as cursor:
        cursor.execute("UPDATE django_celery_results_taskresult SET status = 'SUCCESS'")


def test_an_atomic_task_may_keep_its_result_in_the_default_database():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE django_celery_results_taskresult (status varchar(9))")
        try:
            stores_a_result.using(database="eu").enqueue()
            assert [run.outcome for run in run_jobs()] == ["succeeded"]
        finally:
            cursor.execute("DROP TABLE django_celery_results_taskresult")


def test_require_shard_rejects_a_task_without_a_shard(project, settings):
    settings.BACKWAVE |= {"REQUIRE_SHARD": True}

    with pytest.raises(InvalidShard, match="Nothing has chosen a shard"):
        project.add.delay(1, 1)
    with on_shard("default"):
        project.add.delay(2, 2)

    assert [each.args for each in enqueued_jobs()] == [[2, 2]]
