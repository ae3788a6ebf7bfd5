"""Operations by id inside a transaction on some of the shards."""

import pytest
from django.db import transaction

from django_backwave import JobState, on_shard, operations, schedules
from django_backwave.exceptions import ForeignTransaction
from django_backwave.models import Job
from django_backwave.testing import enqueued_jobs
from tests.integration.shards.jobs import report_shard, tick
from tests.integration.shards.support import ALIASES, SHARDED, declare_schedule

pytestmark = [*SHARDED]


def enqueue_on_shards(*aliases):
    return [report_shard.using(database=alias).enqueue().id for alias in aliases]


def test_no_shard_is_changed_if_one_is_outside_the_transaction():
    ids = enqueue_on_shards("eu", "us", "asia")

    with transaction.atomic(using="eu"), pytest.raises(ForeignTransaction, match="than 'us'"):
        operations.cancel(ids)

    assert len(enqueued_jobs()) == 3


def test_rollback_on_all_shards_undoes_a_multi_shard_cancel():
    ids = enqueue_on_shards("eu", "us")

    with transaction.atomic(using="eu"), transaction.atomic(using="us"):
        assert len(operations.cancel(ids)) == 2
        transaction.set_rollback(True, using="eu")
        transaction.set_rollback(True, using="us")

    assert len(enqueued_jobs()) == 2


def test_operation_inside_another_shards_transaction_raises_foreign_transaction(clock):
    result = report_shard.using(database="us").enqueue()
    declare_schedule(tick.using(database="us"), "hourly")

    for call in (result.cancel, result.requeue, result.discard, lambda: schedules.pause("hourly")):
        with transaction.atomic(using="eu"), pytest.raises(ForeignTransaction, match="than 'us'"):
            call()

    assert len(enqueued_jobs()) == 1
    with transaction.atomic(), on_shard("us"):  # as the admin does, perhaps under ATOMIC_REQUESTS
        assert schedules.pause("hourly")


def test_a_callback_may_operate_on_other_shards():
    ids = enqueue_on_shards("eu", "us")

    with transaction.atomic(using="eu"):
        transaction.on_commit(lambda: operations.cancel(ids), using="eu")

    assert enqueued_jobs() == []


@pytest.mark.parametrize(
    ("options", "using"),
    [
        ({"DATABASE": "us"}, None),
        ({"SHARDS": ALIASES}, "us"),  # as the admin does, perhaps under ATOMIC_REQUESTS
        ({"SHARDS": ALIASES, "ALLOW_SEPARATE_TRANSACTION": True}, None),
    ],
)
def test_cancel_commits_separately_with_an_explicit_database_or_if_allowed(settings, options, using):
    ids = enqueue_on_shards("us")
    settings.BACKWAVE = options

    with transaction.atomic(using="eu"):
        operations.cancel(ids, using=using)
        transaction.set_rollback(True, using="eu")

    assert Job.objects.using("us").get().state == JobState.CANCELLED
