"""The search for a parent that is known only by its id, while a shard is away."""

from uuid import UUID

import pytest
from django.db import InterfaceError, OperationalError, transaction

from django_backwave.exceptions import InvalidJob
from django_backwave.store.latches.find_shard import locate_jobs
from tests.integration.shards.jobs import report_shard
from tests.integration.shards.support import ALIASES, SHARDED

# A locked SQLite file can still be read.
pytestmark = [*SHARDED, pytest.mark.only_on("postgres", "mysql")]

LAST = ALIASES[-1]


def test_locate_jobs_skips_an_unreachable_shard(shards):
    parent = UUID(report_shard.using(database="us").enqueue().id)

    with shards.last_away():
        assert list(locate_jobs([parent], [LAST, "us"])) == [(parent, "us")]


def test_missing_parent_error_mentions_the_unreachable_shard(shards):
    parent = report_shard.using(database=LAST).enqueue()

    with shards.last_away(), pytest.raises(InvalidJob, match="is in an unreachable shard"):
        report_shard.using(database="eu", after=parent.id).enqueue()


def test_locate_jobs_raises_a_connection_error_inside_the_callers_transaction(shards):
    parent = UUID(report_shard.using(database="us").enqueue().id)

    with transaction.atomic(using=LAST):
        shards.proxy.cut()
        try:
            with pytest.raises((OperationalError, InterfaceError)):
                list(locate_jobs([parent], [LAST, "us"]))
        finally:
            shards.proxy.restore()
            transaction.set_rollback(True, using=LAST)
