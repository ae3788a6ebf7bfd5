"""The rows that a job's way through its sequence reads don't grow with the backlog."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import enqueue_many
from django_backwave.core.states import CANCELLED, SUCCEEDED, WAITING
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store import sequences
from django_backwave.store.sequences.sweep import SequenceSweeper
from tests.performance.store.support import counting_rows_read
from tests.store.sequences.bulk_rows import fill_sequences
from tests.store.sequences.support import job_states, plain

pytestmark = [pytest.mark.django_db, pytest.mark.slow, pytest.mark.fresh_database]


@pytest.mark.parametrize("analyzed", [False, pytest.param(True, marks=pytest.mark.only_on("postgres"))])
@pytest.mark.parametrize(
    "backlog", [["a"] * 10_000, [*range(10_000), "a", "a"], ["b"] * 10_000 + ["a"] * 10_000], ids=len
)
def test_enqueue_and_advance_read_few_rows_despite_a_large_backlog(backlog, analyzed):
    results = enqueue_many(plain, [((each,), {}) for each in backlog])
    head, second = (results[backlog.index("a") + n] for n in range(2))
    Job.objects.filter(pk=head.id).update(state=SUCCEEDED)
    for model in (Job, JobSequence, SequenceEntry) if analyzed else ():
        connection.cursor().execute(f"ANALYZE {model._meta.db_table}")
    with counting_rows_read() as counts:
        plain.enqueue("a")
        sequences.advance_sequences(["c:a"], using="default")
    assert job_states(second) == ["ready"]
    assert sum(counts) < 200


def analyze_tables():
    for model in (Job, JobSequence, SequenceEntry) if connection.vendor == "postgresql" else ():
        connection.cursor().execute(f"ANALYZE {model._meta.db_table}")


@pytest.mark.parametrize("size", [10_000, 100_000])
def test_one_bounded_sweep_frees_the_newest_job_among_many_sequences(size, record_property):
    fill_sequences([f"other:{number}" for number in range(size)])
    analyze_tables()
    head, second = plain.enqueue("a"), plain.enqueue("a")
    Job.objects.filter(pk=head.id).update(state=SUCCEEDED)
    sweeper = SequenceSweeper(thorough=False)

    with counting_rows_read() as first_sweep:
        sweeper.sweep(using="default")
    assert job_states(second) == ["ready"]
    sweeper.sweep(using="default")
    with CaptureQueriesContext(connection) as idle_sweep:
        sweeper.sweep(using="default")

    record_property("rows", sum(first_sweep))
    assert sum(first_sweep) < 40_000
    assert len(idle_sweep) == 2


def test_entries_of_many_cancelled_jobs_are_read_in_bounded_batches(record_property):
    fill_sequences(["c:a"] * 100_000, state=CANCELLED)
    analyze_tables()

    with counting_rows_read() as enqueue:
        plain.enqueue("a")
    with counting_rows_read() as cleanup:
        SequenceSweeper(thorough=False).sweep(using="default")

    record_property("rows", (sum(enqueue), sum(cleanup)))
    assert sum(enqueue) < 10_000
    assert sum(cleanup) < 40_000
    assert SequenceEntry.objects.count() < 99_100


def test_monitoring_reads_a_bounded_sample_of_a_long_sequence(record_property):
    fill_sequences(["c:a"] * 50_000, state=WAITING)
    analyze_tables()

    with counting_rows_read() as counts:
        assert Metrics("default").sequence_waits

    record_property("rows", sum(counts))
    assert sum(counts) < 20_000
