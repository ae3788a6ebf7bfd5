"""G12: one claim statement per queue and batch, one settle transaction per batch, for any history."""

from __future__ import annotations

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from django_backwave.store.claim.claim import scan
from django_backwave.store.maintenance.expire import expire
from tests.conformance.meter import gather_statistics, measure_database_work
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    WORKER,
    claim,
    claimed_job,
    make_report,
    new_job,
    now_plus,
    ready_job,
    settle_reports,
)

pytestmark = [pytest.mark.guarantee("G12"), pytest.mark.django_db(transaction=True)]

HISTORY = 3000


def claim_jobs(limit=1):
    return claim("default", limit, worker=WORKER, lease=LEASE, using="default", now=NOW)


def insert_copies(row, column, values):
    """Have the database copy a row for each value of a column, which is much quicker than `bulk_create()`."""
    fields = [field for field in row._meta.concrete_fields if not field.db_returning]
    same = ", ".join(connection.ops.quote_name(field.column) for field in fields if field.column != column)
    table, original = row._meta.db_table, row._meta.pk.get_db_prep_save(row.pk, connection)
    with connection.cursor() as cursor:
        for start in range(0, len(values), 500):  # SQLite's limit for a UNION
            some = values[start : start + 500]
            copies = " UNION ALL ".join(["SELECT %s AS fresh"] * len(some))
            cursor.execute(
                f"INSERT INTO {table} ({column}, {same})"  # noqa: S608
                f" SELECT fresh, {same} FROM {table}, ({copies}) copies WHERE id = %s",
                [*some, original],
            )


def insert_finished_jobs():
    """Fill the table with jobs that have ended, one attempt each."""
    like = new_job()
    job = Job.objects.create(
        id=like.id, name=like.name, queue="default", payload={}, state=JobState.SUCCEEDED.value,
        enqueued_at=now_plus(-9), due_at=now_plus(-9), finished_at=NOW, max_attempts=3, backoff_base=1,
        backoff_cap=1, backoff_jitter=0, attempt=1,
    )  # fmt: skip
    ids = [Job._meta.pk.get_db_prep_save(new_id(), connection) for _ in range(HISTORY - 1)]
    attempt = Attempt.objects.create(job=job, number=1, worker=WORKER, finished_at=NOW, outcome="succeeded")
    insert_copies(job, "id", ids)
    insert_copies(attempt, "job_id", ids)
    assert Job.objects.filter(state=JobState.SUCCEEDED, attempts__number=1).count() >= HISTORY
    gather_statistics()


def statements_and_commits(call):
    """Return the statements of a call that touch the jobs, and how many transactions it committed."""
    with CaptureQueriesContext(connection) as queries:
        call()
    statements = [query["sql"] for query in queries]
    about = [sql for sql in statements if "django_backwave_job" in sql]
    return about, sum(sql.startswith("COMMIT") for sql in statements)


@pytest.mark.needs("one_statement")
def test_a_claim_is_one_statement():
    for _ in range(50):
        ready_job()

    assert [len(statements_and_commits(lambda limit=limit: claim_jobs(limit))[0]) for limit in (1, 40)] == [
        1,
        1,
    ]


def test_a_claim_of_many_takes_no_more_statements_than_a_claim_of_one():
    for _ in range(60):
        ready_job()
    one, commits = statements_and_commits(lambda: claim_jobs(1))
    many, commits_of_many = statements_and_commits(lambda: claim_jobs(50))

    assert len(one) == len(many) <= 6
    assert commits == commits_of_many <= 1


@pytest.mark.parametrize("outcome", [None, FAILED], ids=["success", "failure"])
def test_a_settle_of_many_is_one_transaction(outcome):
    jobs = [claimed_job() for _ in range(51)]
    reports = [make_report(job, **({"outcome": outcome} if outcome else {})) for job in jobs]

    _, commits = statements_and_commits(lambda: settle_reports(reports[0]))
    statements, commits_of_many = statements_and_commits(lambda: settle_reports(*reports[1:]))

    assert commits == commits_of_many <= 1
    assert Attempt.objects.count() == 51
    if outcome is None:
        assert len(statements) <= 5, "alike outcomes are written together"


CALLS = {
    "an idle poll": lambda: scan(None, using="default", now=NOW),
    "a claim of nothing": lambda: claim("empty", 10, worker=WORKER, lease=LEASE, using="default", now=NOW),
    "a sweep of nothing": lambda: expire(jitter=lambda: 0.0, using="default", now=NOW),
    "a claim of one": claim_jobs,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.fresh_database
def test_query_cost_does_not_grow_with_finished_jobs(call):
    """The database looks at about as much with thousands of finished jobs as without them."""
    for _ in range(2):
        ready_job()
    gather_statistics()
    alone = measure_database_work(call)
    for _ in range(2):
        ready_job()
    insert_finished_jobs()

    assert measure_database_work(call) <= 2 * alone + 100


@pytest.mark.fresh_database
def test_settle_cost_does_not_grow_with_finished_jobs():
    first, second = claimed_job(), claimed_job()
    gather_statistics()
    alone = measure_database_work(lambda: settle_reports(make_report(first)))
    insert_finished_jobs()

    assert measure_database_work(lambda: settle_reports(make_report(second))) <= 2 * alone + 100
