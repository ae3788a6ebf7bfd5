"""Finding and deleting jobs in several shards."""

import pytest

from django_backwave import operations
from django_backwave.exceptions import InvalidShard
from django_backwave.testing import enqueued_jobs
from tests.integration.shards.jobs import forward_through_shards
from tests.integration.shards.support import SHARDED

pytestmark = [*SHARDED, pytest.mark.repeat_on("postgres", "mysql")]


def test_find_reads_one_shard_and_delete_covers_all():
    in_eu, in_us = (forward_through_shards.using(database=alias).enqueue("ana").id for alias in ("eu", "us"))
    with pytest.raises(InvalidShard):
        operations.find("ana")

    assert [str(pk) for pk in operations.find("ana", using="eu")] == [in_eu]
    assert len(operations.delete([in_eu, in_us], cancel=True)) == 2
    assert enqueued_jobs() == []
