"""A loop reads its rows and records its position in the shard of its job."""

import pytest

from django_backwave import job
from django_backwave.testing import run_jobs
from tests.app.models import Entry
from tests.integration.shards.support import SHARDED

pytestmark = [*SHARDED, pytest.mark.repeat_on("postgres", "mysql")]


@job(takes_context=True, steps=["purge"])
def purge_entries(context, alias=None):
    return context.each("purge", Entry.objects.using(alias), delete_in_own_shard, batch_size=2, atomic=True)


def delete_in_own_shard(entry):
    entry.delete(using=entry._state.db)


def create_entries():
    for alias in ("eu", "us"):
        Entry.objects.using(alias).bulk_create(Entry(key=key) for key in "abc")


def entry_counts():
    return [Entry.objects.using(alias).count() for alias in ("eu", "us")]


def test_a_loop_visits_only_the_rows_of_its_shard():
    create_entries()
    purge_entries.using(database="us").enqueue()

    runs = run_jobs(replay=True)

    assert (runs[-1].result.output, entry_counts()) == (3, [3, 0])


def test_an_atomic_loop_cannot_write_to_another_shard():
    create_entries()
    purge_entries.using(database="us").enqueue("eu")

    [run] = run_jobs(raise_errors=False)

    assert (type(run.error).__name__, entry_counts()) == ("NotAtomic", [3, 3])
