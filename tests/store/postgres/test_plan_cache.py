"""A worker's own connection keeps plans, which stay right, and does without where it cannot."""

from __future__ import annotations

import json

import psycopg
import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.protocol import QueuePosition, Renewal, SettleVerdict
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.claim.claim import scan
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.postgres import plan_cache
from django_backwave.store.running.heartbeat import renew
from django_backwave.store.settle.settle import settle_and_claim
from django_backwave.worker.database.sessions import configure_worker_connection
from tests.store.postgres.support import INSERT_MANY_JOBS, prepared_statements
from tests.support.factories import (
    UNROUTABLE_GRACE,
    WORKER,
    claim,
    job_row,
    make_report,
    ready_job,
    second_connection,
)
from tests.support.query_plans import JOB_TABLE, assert_indexed, buffers_read

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


def as_worker_connection(alias, **options):
    connections[alias].settings_dict["OPTIONS"] = {**connections[alias].settings_dict["OPTIONS"], **options}
    configure_worker_connection(alias, lease=60)
    return alias


@pytest.fixture
def poller_alias():
    """Give an alias to which this thread has a connection as the poller has one."""
    with second_connection() as alias:
        yield as_worker_connection(alias)


def settle_then_claim(using, *jobs, **options):
    """Settle these jobs, and claim the next."""
    order = ClaimRequest("default", 10, 10, 60.0, **options)
    reports = [make_report(job) for job in jobs]
    verdicts, taken = settle_and_claim(
        reports, order, worker=WORKER, unroutable_grace=UNROUTABLE_GRACE, using=using
    )
    assert list(verdicts.values()) == [SettleVerdict.APPLIED] * len(jobs)
    return taken.jobs


def run_hot_statements(using, times=1):
    """Do all that is done over and over again, with one job each time."""
    for _ in range(times):
        ready_job(now=None, queue="default")
        assert list(scan(None, using=using).due) == list(scan(["default"], using=using).due) == ["default"]
        [job] = store_claim(ClaimRequest("default", 10, 10, 60.0), worker=WORKER, using=using).jobs
        keys = {job.key: None}
        assert renew(keys, worker=WORKER, lease=60, using=using) == {job.key: Renewal.RENEWED}
        assert settle_then_claim(using, job) == []


def test_worker_prepares_statements_despite_server_side_binding():
    """EXECUTE takes none, so the worker's connections bind them as Django does by default."""
    with second_connection() as alias:
        run_hot_statements(as_worker_connection(alias, server_side_binding=True), times=2)

        assert len(prepared_statements(alias)) == 5


def test_server_binding_cursor_factory_disables_prepared_statements():
    with second_connection() as alias:
        run_hot_statements(as_worker_connection(alias, cursor_factory=psycopg.Cursor), times=2)

        assert prepared_statements(alias) == {}


def test_each_statement_is_planned_once(poller_alias):
    run_hot_statements(poller_alias, times=3)

    assert sorted(name.rpartition("_")[0] for name in prepared_statements(poller_alias)) == [
        "backwave_claim",
        "backwave_renew",
        "backwave_scan",
        "backwave_scan",
        "backwave_settle_and_claim",
    ]
    assert set(prepared_statements(poller_alias).values()) == {3}


def test_application_connection_prepares_no_statements():
    run_hot_statements("default", times=3)

    assert prepared_statements("default") == {}


def test_only_the_first_statement_of_a_transaction_uses_a_prepared_plan(poller_alias):
    with transaction.atomic(using=poller_alias):
        scan(None, using=poller_alias)
        scan(None, using=poller_alias)

    assert list(prepared_statements(poller_alias).values()) == [1]


def test_statements_are_prepared_again_after_a_reconnect(poller_alias):
    run_hot_statements(poller_alias)
    before = prepared_statements(poller_alias)
    connections[poller_alias].close()
    assert prepared_statements(poller_alias) == {}

    run_hot_statements(poller_alias)

    assert prepared_statements(poller_alias) == before


def forget(poller_alias):
    with connections[poller_alias].cursor() as cursor:
        cursor.execute("DEALLOCATE ALL")


def take_names(own):
    names = list(prepared_statements(own))
    connections[own].close()
    with connections[own].cursor() as cursor:
        for name in names:
            cursor.execute(f"PREPARE {name} AS SELECT 1")


def alter(_, length=NAME_LENGTH + 1):
    with connection.cursor() as cursor:
        cursor.execute(f'ALTER TABLE {JOB_TABLE} ALTER COLUMN name TYPE varchar({length}) COLLATE "C"')


@pytest.mark.parametrize("happens", [forget, take_names, alter])
def test_lost_or_invalid_prepared_statements_fall_back_to_plain_sql(poller_alias, happens, request):
    """A pooler gives transactions other sessions; a migration changes what a statement returns."""
    run_hot_statements(poller_alias)
    happens(poller_alias)
    if happens is alter:
        request.addfinalizer(lambda: alter(poller_alias, NAME_LENGTH))
    before = prepared_statements(poller_alias)

    run_hot_statements(poller_alias, times=2)

    assert set(prepared_statements(poller_alias)) == set(before)
    assert [used for name, used in prepared_statements(poller_alias).items() if "claim" in name] == [
        used for name, used in before.items() if "claim" in name
    ]


@pytest.mark.parametrize("commits", [True, False])
def test_transaction_stays_atomic_when_its_prepared_statement_is_missing(poller_alias, commits):
    sql = f"UPDATE {JOB_TABLE} SET priority = priority + %(by)s::int RETURNING priority"  # noqa: S608
    job = ready_job()
    assert plan_cache.fetch("raised", sql, {"by": 1}, using=poller_alias) == [(1,)]
    forget(poller_alias)

    with transaction.atomic(using=poller_alias):
        assert plan_cache.fetch("raised", sql, {"by": 2}, using=poller_alias) == [(3,)]
        assert job_row(job).priority == 1
        transaction.set_rollback(not commits, using=poller_alias)

    assert job_row(job).priority == (3 if commits else 1)


def test_prepared_statement_error_is_raised_and_the_plan_stays_usable(poller_alias):
    plan_cache.fetch("divided", "SELECT 6 / %(by)s::int", {"by": 1}, using=poller_alias)

    with pytest.raises(DatabaseError, match="division by zero"):
        plan_cache.fetch("divided", "SELECT 6 / %(by)s::int", {"by": 0}, using=poller_alias)

    assert plan_cache.fetch("divided", "SELECT 6 / %(by)s::int", {"by": 2}, using=poller_alias) == [(3,)]
    assert len(prepared_statements(poller_alias)) == 1


def test_parameters_are_numbered_and_percent_signs_stay(poller_alias):
    sql = "SELECT %(b)s::int %% 4, %(a)s::text, %(b)s::int"
    for alias in (poller_alias, "default"):
        assert plan_cache.fetch("modulo", sql, {"a": "100%s", "b": 7, "c": 1}, using=alias) == [
            (3, "100%s", 7)
        ]
    assert plan_cache.fetch("nothing", "SELECT 'x%%'", {}, using=poller_alias) == [("x%",)]


def test_prepare_threshold_none_disables_prepared_statements():
    with second_connection() as alias:
        run_hot_statements(as_worker_connection(alias, prepare_threshold=None), times=2)

        assert prepared_statements(alias) == {}


def test_nothing_is_prepared_while_enable_seqscan_is_on():
    """A pooler that is told to ignore startup parameters swallows them."""
    with second_connection() as alias:
        as_worker_connection(alias)
        options = connections[alias].settings_dict["OPTIONS"]
        options["options"] = options["options"].replace("enable_seqscan=off", "enable_seqscan=on")
        run_hot_statements(alias, times=2)

        assert prepared_statements(alias) == {}


def test_numeric_prepare_threshold_keeps_prepared_statements_enabled():
    with second_connection() as alias:
        run_hot_statements(as_worker_connection(alias, prepare_threshold=3))

        assert len(prepared_statements(alias)) == 5


@pytest.mark.slow
@pytest.mark.parametrize("way", ["from the head", "behind a place", "of many queues", "ahead"])
@pytest.mark.fresh_database
def test_plan_prepared_on_an_empty_table_uses_indexes_on_a_full_one(poller_alias, way):
    """The very first jobs of a project must not decide how fast those of its first busy day are."""

    def again(*jobs):
        last = jobs[-1]
        more = {
            "behind a place": {"start_after": (QueuePosition(last.priority, last.due_at, last.job_id),)},
            "of many queues": {"more_queues": ("other", "third")},
        }
        return settle_then_claim(poller_alias, *jobs, **more.get(way, {}))

    for _ in range(2):
        ready_job(now=None, queue="default")
        again(*claim("default", 1, worker=WORKER, lease=60.0, using=poller_alias))
    assert set(prepared_statements(poller_alias).values()) == {2}
    with connection.cursor() as cursor:
        cursor.execute(INSERT_MANY_JOBS)
    jobs = claim("default", 10, worker=WORKER, lease=60.0, using=poller_alias)

    root = capture_query_plan(poller_alias, lambda: again(*jobs))

    assert_indexed(root, "django_backwave_job_pkey", "backwave_claim")
    assert buffers_read(root) < 10 * 150


def capture_query_plan(poller_alias, call):
    """Return the plan of the statement that a call sends, once it has sent it."""
    sent = []

    def explain(execute, sql, params, many, context):
        if sql.startswith("EXECUTE") and not sent:
            sent.append(sql)
            with transaction.atomic(using=poller_alias), connections[poller_alias].cursor() as cursor:
                cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}", params)
                [[told]] = cursor.fetchall()
                sent.append(told)
                transaction.set_rollback(True, using=poller_alias)
        return execute(sql, params, many, context)

    with connections[poller_alias].execute_wrapper(explain):
        call()
    [result] = json.loads(sent[1]) if isinstance(sent[1], str) else sent[1]
    return result["Plan"]
