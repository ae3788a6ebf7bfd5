"""The statement that frees a sequence's next job reads few pages, whatever the backlog and the statistics."""

import pytest
from django.db import connection

from django_backwave.core.states import READY, WAITING
from django_backwave.models import Job, Latch, SequenceEntry
from django_backwave.store.settle.settle import complete_atomic_job
from tests.store.latches.support import claim, settle_job, start_job
from tests.store.postgres.support import prepared_statements
from tests.store.sequences.bulk_rows import fill_sequences
from tests.store.sequences.support import plain
from tests.support.factories import WORKER, make_report
from tests.support.query_plans import buffers_read, capture_statements, explain_analyze

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("postgres"), pytest.mark.fresh_database]

#: PostgreSQL's default for the estimated cost above which it compiles a statement, which takes far too long.
JIT_ABOVE_COST = 100_000

BACKLOGS = {
    "long sequences": ["c:b"] * 5000 + ["c:a"] * 5000,
    "many sequences": [f"c:{number}" for number in range(10_000)] + ["c:a"] * 2,
}


def start_head_of_backlog(backlog):
    fill_sequences(BACKLOGS[backlog], state=WAITING, queue="default")
    Job.objects.filter(pk=Job.objects.filter(sequence="c:a").earliest("pk").pk).update(state=READY)
    [job] = claim("default")
    return job


def analyze_tables():
    with connection.cursor() as cursor:
        cursor.execute(
            f"ANALYZE {Job._meta.db_table}, {SequenceEntry._meta.db_table}, {Latch._meta.db_table}"
        )


@pytest.mark.usefixtures("planner_settings")
@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("backlog", BACKLOGS)
def test_a_settle_in_a_sequence_reads_few_pages(backlog, analyzed):
    job = start_head_of_backlog(backlog)
    if analyzed:
        analyze_tables()

    [statement] = [each for each in capture_statements(lambda: settle_job(job)) if "freed" in each[0]]
    plan = explain_analyze(*statement)

    assert buffers_read(plan) < 100
    assert plan["Total Cost"] < JIT_ABOVE_COST


@pytest.mark.parametrize("shape", ["one parent", "one child"])
def test_a_settle_without_planner_settings_does_not_scan_the_latches_of_a_large_workflow(shape):
    """A pooler drops the settings that forbid table scans."""
    job = start_head_of_backlog("long sequences")
    hub, *others = Job.objects.filter(sequence="c:b").values_list("pk", flat=True)
    pairs = [(hub, other) if shape == "one parent" else (other, hub) for other in others]
    Latch.objects.bulk_create(Latch(parent_id=parent, child_id=child) for parent, child in pairs)
    analyze_tables()
    before = count_rows_read()

    settle_job(job)

    assert count_rows_read() - before < 100


def count_rows_read():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE '%backwave%'"
        )
        return cursor.fetchone()[0]


@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("backlog", BACKLOGS)
def test_an_atomic_jobs_plan_from_small_tables_suits_a_large_backlog(backlog, analyzed):
    small = [plain.enqueue("small") for _ in range(10)]
    if analyzed:
        analyze_tables()
    for result in small:
        complete_atomic_job(make_report(start_job(result)), worker=WORKER, using="default")
    assert any(uses for name, uses in prepared_statements("default").items() if "advance" in name)
    job = start_head_of_backlog(backlog)
    before = count_rows_read()

    complete_atomic_job(make_report(job), worker=WORKER, using="default")

    assert count_rows_read() - before < 50
    assert Job.objects.get(state=READY).sequence == "c:a"
