"""The rows that a job's way through its sequence reads don't grow with the backlog."""

from contextlib import contextmanager

import pytest
from django.db import connection

from django_backwave import enqueue_many
from django_backwave.core.states import SUCCEEDED
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.store import sequences
from tests.store.sequences.support import job_states, plain

pytestmark = [pytest.mark.django_db, pytest.mark.slow, pytest.mark.extra, pytest.mark.fresh_database]

READ = {
    "postgresql": "SELECT relname, seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables",
    "mysql": "SHOW SESSION STATUS LIKE 'Handler_read%'",
}


@contextmanager
def counting():
    """Count the rows that are read, and on SQLite tens of instructions."""
    counts = []
    if connection.vendor == "sqlite":
        connection.connection.set_progress_handler(lambda: counts.append(1), 10)
        yield counts
        connection.connection.set_progress_handler(None, 0)
        return
    with connection.cursor() as cursor:
        cursor.execute(READ[connection.vendor])
        counts += (-int(row[1] or 0) for row in cursor.fetchall())
        yield counts
        cursor.execute(READ[connection.vendor])
        counts += (int(row[1] or 0) for row in cursor.fetchall())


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
    with counting() as counts:
        plain.enqueue("a")
        sequences.advance_sequences(["c:a"], using="default")
    assert job_states(second) == ["ready"]
    assert sum(counts) < 200
