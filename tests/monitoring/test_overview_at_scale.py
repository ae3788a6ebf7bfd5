"""The overview of many jobs. BACKWAVE_TEST_FULL=1 gives the sizes of benchmarks/RESULTS.md."""

import statistics
import timeit
from datetime import UTC, datetime

import pytest
from django.db import connection

from django_backwave import JobState
from django_backwave.base.ids import new_id
from django_backwave.core.tally import RETENTION_MINUTES, Span, TallyKey, minute_of, sum_by_key
from django_backwave.models import Job
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.store import tally
from tests.monitoring.support import FULL_SIZE, OVERVIEW_URL
from tests.monitoring.why.support import register_live_worker
from tests.support.commands import call_backwave_command
from tests.support.factories import NOW, now_plus, ready_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow, pytest.mark.fresh_database]

#: The numbers up to {0}, an id, and an instant of the last three hours.
DIALECTS = {
    "postgresql": (
        "generate_series(1, {0}) n",
        "lpad(to_hex(n), 32, '0')::uuid",
        "now() - n % 9999 * interval '1 s'",
    ),
    "mysql": (
        "(WITH RECURSIVE r(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 999) "
        "SELECT a.n * 1000 + b.n AS n FROM r a, r b WHERE a.n < {0} / 1000) numbers",
        "lpad(hex(n), 32, '0')",
        "UTC_TIMESTAMP() - INTERVAL n % 9999 SECOND",
    ),
    "sqlite": (
        "(WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < {0}) SELECT n FROM r)",
        "printf('%032x', n)",
        "datetime('now', -(n % 9999) || ' seconds')",
    ),
}


def fill_jobs_and_tally(rows):
    """A fifth of the jobs is due, in five queues, and 1 % is dead. The tally has 30 days of 160 kinds."""
    numbers, job_id, at = DIALECTS[connection.vendor]
    queue = " ".join(f"WHEN {number} THEN 'queue{number}'" for number in range(5))
    now = minute_of(datetime.now(UTC))
    kinds = [
        TallyKey(0, f"job{n}", f"queue{n % 5}", *end)
        for n in range(40)
        for end in (*(("succeeded", "", bucket) for bucket in (4, 5, 6)), ("failed", "Timeout", 9))
    ]
    for span, kept in (RETENTION_MINUTES | {Span.EVER: 1}).items():
        agos = range(0, kept if FULL_SIZE else min(kept, 60), span or 1)
        rows_of_span = (
            (kind._replace(minute=now - ago).rolled_up_to(span), (9, 1, 1)) for ago in agos for kind in kinds
        )
        tally._insert_or_increment(span, sum_by_key(rows_of_span), "default")
    with connection.cursor() as cursor:
        cursor.execute(f"""
            INSERT INTO {Job._meta.db_table} (id, name, queue, priority, payload, enqueued_at, due_at,
                max_attempts, backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause, worker,
                state, finished_at)
            SELECT {job_id}, 'shop.send_receipt', CASE n % 5 {queue} END, n % 3, '{{}}', {at}, {at},
                3, 2, 300, 0, 1, 0, '', '', CASE WHEN n % 100 < 20 THEN 1 WHEN n % 100 = 20 THEN 5 ELSE 3 END,
                CASE WHEN n % 100 >= 20 THEN {at} END
            FROM {numbers.format(rows)}""")  # noqa: S608
        if connection.vendor == "postgresql":
            cursor.execute("VACUUM ANALYZE django_backwave_job, django_backwave_tally")


def test_overview_of_many_jobs_is_complete_within_its_query_budget(superuser, django_assert_max_num_queries):
    rows = 2_500_000 if connection.vendor == "postgresql" else 100_000
    fill_jobs_and_tally(rows if FULL_SIZE else 10_000)
    register_live_worker(now=None)
    with django_assert_max_num_queries(110):
        assert "data-cut" not in superuser.get(OVERVIEW_URL).text
    for address in (OVERVIEW_URL, f"{OVERVIEW_URL}?span=week", "/backwave/metrics") if FULL_SIZE else ():
        seconds = statistics.median(timeit.repeat(lambda at=address: superuser.get(at), number=1, repeat=9))
        print(f"\n{rows:,} jobs, {address}: {seconds * 1000:.0f} ms")  # noqa: T201


def fill_many_queues():
    """Give 300 queues a due job each, and every tenth of them more jobs, of each kind."""
    columns = Job.objects.values().get(pk=ready_job().pk)
    kinds = [
        {},
        {"priority": 5},
        {"due_at": now_plus(60)},
        {"due_at": now_plus(7200)},
        {"state": JobState.WAITING},
        {"state": JobState.WAITING, "lane": "mail/"},
    ]
    Job.objects.bulk_create(
        Job(**columns | {"id": new_id(), "queue": f"queue-{number}"} | kind)
        for number in range(300)
        for kind in (kinds[:1] if number % 10 else kinds * (number // 100 + 1))
    )


@pytest.mark.parametrize("bounds", [ReadBounds(), ReadBounds(due=5, later=5, waiting=5)])
def test_queues_that_are_counted_together_have_the_same_counts_as_singly(bounds):
    fill_many_queues()
    metrics = Metrics("default", bounds, now=NOW)
    queues = metrics.queues(())

    assert {queue: metrics.backlog(queue) for queue in queues} == {
        queue: metrics._count_backlog(queue, bounds.due) for queue in queues
    }


def test_status_makes_no_statement_for_each_queue(django_assert_max_num_queries):
    fill_many_queues()
    Job.objects.filter(state=JobState.WAITING).delete()
    register_live_worker(now=None)

    with django_assert_max_num_queries(150):
        assert "queue-299 " in call_backwave_command("status")[1]
